// Redis undoes nothing when a script fails. A grant that was published and not saved gives the lock a holder that Redis doesn't know.
import { randomUUID } from 'node:crypto';
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';
import { Command, Redis } from 'ioredis';
import { SCRIPTS } from '../../libs/lock/src/stores/redis/core/scripts/scripts.generated';
import { eventually } from '../support/eventually';
import { processNamed } from '../support/script-bench';
import { startRedisCluster } from '../support/servers/redis-cluster';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

const INBOXES = '{stock}:inbox:';
const WIRE = `S${INBOXES}`;
const SLOT = new Command('get', [INBOXES]).getSlot() ?? 0;

/** Waiters by their process: in upper case for a writer, and in lower case for a reader. Process a holds the lock, and d is dead. */
const QUEUES = ['', 'B', 'b', 'bc', 'bC', 'BC', 'DB', 'bd', 'BB', 'A', 'abc', 'Abc'];
const CHANGES = ['release', 'release, ask', 'cancel', 'cancel, ask', 'cancel, release', 'force'];

/** With 20 holders, the state has a summary. */
const SCENES = [1, 20].flatMap((holders) =>
  QUEUES.flatMap((queue) => CHANGES.map((change) => ({ holders, queue, change }))),
);

const entryOf = (id: number, limit: number) => `${id}:1:600000:${limit}`;

const cleanUps: (() => unknown)[] = [];

afterEach(async () => {
  for (const cleanUp of cleanUps.splice(0).reverse()) await cleanUp();
});

async function start(): Promise<RedisServer> {
  const server = await startRedis();
  cleanUps.push(() => server.stop());
  return server;
}

/**
 * Prepares a lock for each scene, begins a condition, and changes the locks.
 *
 * @param prelude - Lua that runs before each script
 */
async function play(server: RedisServer, begin: () => unknown, prelude = '') {
  const [redis, inboxes] = [new Redis(server.url), new Redis(server.url)];
  cleanUps.push(() => [redis, inboxes].forEach((client) => client.disconnect()));
  const messages: string[] = [];
  inboxes.on('smessage', (_channel: string, message: string) => messages.push(message));
  for (const name of 'abc') await inboxes.ssubscribe(INBOXES + processNamed(name));
  const load = (source: string) => redis.script('LOAD', prelude + source).then(String);
  const [sync, force] = [await load(SCRIPTS.sync.source), await load(SCRIPTS.forceRelease.source)];

  const prepare = async ({ holders, queue, change }: (typeof SCENES)[number]) => {
    const key = `{stock}:${randomUUID()}`;
    const run = (script: string, first: string, ...more: string[]) =>
      redis.evalsha(script, 2, key, `${key}:queue`, first, WIRE, ...more);
    const ask = (name: string, entry: string) => run(sync, `${processNamed(name)}W${entry}:0`);
    for (let id = 1; id <= holders; id += 1) await ask('a', entryOf(id, holders));
    const tokens = (await redis.get(key))?.match(/\d{16}(?=a_)/g) ?? [];
    const entries = [...queue].map((name, at) => entryOf(30 + at, /[A-Z]/.test(name) ? 1 : 1_000));
    for (const [at, entry] of entries.entries()) await ask(queue[at].toLowerCase(), entry);

    const asked = change.includes('ask') ? `${entryOf(40, 1)}:0` : '';
    const releases = change.includes('release') ? tokens.slice(0, 3).map((token) => `${token}:0`) : [];
    const cancels = change.includes('cancel') ? entries.slice(0, 1) : [];
    return async () => {
      const reply =
        change === 'force'
          ? run(force, processNamed('e'))
          : run(sync, `${processNamed('a')}W${asked}`, releases.join(), ...cancels);
      const error = await reply.then(() => undefined, String);
      // Its answer, which may be an error too, comes after all messages.
      await inboxes.ping().catch(() => undefined);
      const grants = messages.filter((message) => message.startsWith('G') && message.endsWith(key));
      const state = (await redis.get(key)) ?? '';
      const isUnsaved = grants.some((grant) => error !== undefined || !state.includes(grant.slice(15, 44)));
      return { holders, queue, change, error, grants, isUnsaved };
    };
  };
  const changes = await Promise.all(SCENES.map(prepare));
  await begin();
  const results = await Promise.all(changes.map((change) => change()));
  return {
    unsaved: results.filter(({ isUnsaved }) => isUnsaved),
    hasGranted: results.some(({ grants }) => grants.length > 0),
    errors: results.map(({ error }) => error).join(''),
  };
}

it('saves every published grant while its slot moves', async () => {
  const cluster = await startRedisCluster();
  cleanUps.push(() => cluster.stop());
  const source = await cluster.serverOf(SLOT);
  const target = await cluster.servers.find((server) => server !== source)?.ask('CLUSTER', 'MYID');
  const move = () => source.ask('CLUSTER', 'SETSLOT', String(SLOT), 'MIGRATING', String(target));
  expect(await play(source, move)).toMatchObject({ unsaved: [], hasGranted: true });
});

async function failToSave(server: RedisServer): Promise<void> {
  cleanUps.push(() => server.kill());
  mkdirSync(join(server.folder, 'dump.rdb'));
  await server.ask('BGSAVE');
  await eventually('it has failed', async () => (await server.ask('INFO')).includes('bgsave_status:err'));
}

async function becomeReplica(server: RedisServer): Promise<void> {
  const master = await start();
  // Otherwise its empty data would replace the locks.
  master.pause();
  await server.ask('REPLICAOF', master.host, String(master.port));
}

const OPTIONAL_RIGHTS = ['-pubsub', '-getrange', '-setrange', '-pttl', '-zscore'];

it.each<[string, RegExp, (server: RedisServer) => Promise<unknown>]>([
  ['without free memory', /^$|OOM/, (server) => server.ask('CONFIG', 'SET', 'maxmemory', '1')],
  [
    'with too few replicas',
    /NOREPLICAS/,
    (server) => server.ask('CONFIG', 'SET', 'min-replicas-to-write', '1'),
  ],
  ['with a broken disk', /MISCONF/, failToSave],
  ['on a replica', /READONLY/, becomeReplica],
  ['without optional rights', /^$/, (server) => server.ask('ACL', 'SETUSER', 'default', ...OPTIONAL_RIGHTS)],
])('publishes no unsaved grant %s', async (_condition, refusal, begin) => {
  const server = await start();
  const { unsaved, errors } = await play(server, () => begin(server));
  expect(unsaved).toEqual([]);
  expect(errors).toMatch(refusal);
});

it.each([
  ['lacks', 'nil'],
  ['refuses', "function() error('unsupported') end"],
])('hands off on a server that %s redis.set_repl', async (_how, setRepl) => {
  const prelude = `local redis = { call = redis.call, pcall = redis.pcall, set_repl = ${setRepl} }\n`;
  expect(await play(await start(), () => undefined, prelude)).toEqual({
    unsaved: [],
    hasGranted: true,
    errors: '',
  });
});

it('still replicates what it saves after a published grant', async () => {
  const [master, replica] = [await start(), await start()];
  await master.ask('CONFIG', 'SET', 'repl-diskless-sync-delay', '0');
  await replica.ask('REPLICAOF', master.host, String(master.port));
  await eventually('it follows', async () => (await replica.ask('INFO')).includes('master_link_status:up'));
  expect(await play(master, () => undefined)).toMatchObject({ hasGranted: true });
  const clients = [master, replica].map(({ url }) => new Redis(url));
  cleanUps.push(() => clients.forEach((client) => client.disconnect()));
  await clients[0].set('last', '1');
  await eventually('it has all', async () => (await clients[1].exists('last')) === 1);
  const keys = await clients[0].keys('*');
  expect(await clients[1].mget(keys)).toEqual(await clients[0].mget(keys));
});
