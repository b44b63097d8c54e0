import { Cluster, Command } from 'ioredis';
import { Cluster as Cluster5 } from 'ioredis5';
import { eventually } from '../../support/eventually';
import { RedisLocks, WITHOUT_SHARDS } from '../../support/redis-locks';
import { startRedisCluster, type RedisCluster } from '../../support/servers/redis-cluster';
import { startRedis, type RedisServer } from '../../support/servers/redis-server';
import type { LockPeers, LockStrategy } from '../../../libs/lock/src/contracts/lock-strategy';

const SLOT = new Command('get', ['lock:{processes}']).getSlot() ?? 0;

function peersOf({ peers }: LockStrategy): LockPeers {
  if (peers === undefined) throw new Error('The strategy has no peers.');
  return peers;
}

/** Three processes that answer with their place, and the question. */
async function three(locks: RedisLocks): Promise<readonly LockPeers[]> {
  const strategies = await Promise.all([1, 2, 3].map(() => locks.connected()));
  const all = strategies.map(peersOf);
  all.forEach((peers, place) => peers.join((question) => `${place} heard ${question}`));
  return all;
}

async function answersTo(peers: LockPeers | undefined, question: string): Promise<readonly string[]> {
  return [...((await peers?.ask(question)) ?? new Map<string, string>()).values()].sort();
}

async function killClients(server: RedisServer): Promise<void> {
  const clients = (await server.ask('CLIENT', 'LIST')).split('\n');
  for (const each of clients.filter((line) => line.includes('name=nestjs-distributed-lock'))) {
    await server.ask('CLIENT', 'KILL', 'ID', /id=(\d+)/.exec(each)?.[1] ?? '').catch(() => undefined);
  }
}

/** How often clients tried to subscribe since the server started. */
async function subscriptionsOf(server: RedisServer): Promise<number> {
  const statistics = await server.ask('INFO', 'commandstats');
  const [, ran, rejected] = /cmdstat_ssubscribe:calls=(\d+),.*rejected_calls=(\d+)/.exec(statistics) ?? [];
  return Number(ran) + Number(rejected);
}

describe.each([
  ['with sharded channels', []],
  ['with plain channels', WITHOUT_SHARDS],
])('processes at one server %s', (_what, args) => {
  let server: RedisServer;
  const locks = new RedisLocks(() => ({ url: server.url }));

  beforeAll(async () => (server = await startRedis({ args })));
  afterEach(() => locks.close());
  afterAll(() => server.stop());

  it('answer each other, and one that did not join only asks', async () => {
    const all = await three(locks);
    const text = 'what\nis "this"?';
    await eventually('both answer', async () => (await answersTo(all[0], text)).length === 2);
    expect(await answersTo(all[0], text)).toEqual([`1 heard ${text}`, `2 heard ${text}`]);
    const guest = peersOf(await locks.connected());
    expect(await answersTo(guest, 'and you?')).toHaveLength(3);
    expect([...(await guest.ask('you', [all[1]?.name ?? ''])).keys()]).toContain(all[1]?.name);
  });

  it('answer again after their connections broke', async () => {
    const all = await three(locks);
    await eventually('both answer', async () => (await answersTo(all[0], 'here?')).length === 2);
    await killClients(server);
    await eventually('both answer again', async () => {
      return (await answersTo(all[0], 'here?').catch(() => [])).length === 2;
    });
  });
});

describe.each([
  ['ioredis 5', Cluster5],
  ['ioredis 6', Cluster],
])('processes at a Cluster with %s', (_version, Client) => {
  let servers: RedisCluster;
  let client: Cluster | Cluster5;
  const locks = new RedisLocks(() => ({ client, replicas: 0 }));

  beforeAll(async () => {
    servers = await startRedisCluster();
    client = new Client([...servers.nodes]);
    await client.ping();
  });
  afterEach(() => locks.close());
  afterAll(async () => {
    client.disconnect();
    await servers.stop();
  });

  it('answer each other, also when the slot of their channel has moved', async () => {
    const all = await three(locks);
    const bothAnswer = (): Promise<void> =>
      eventually('both answer', async () => (await answersTo(all[0], 'here?').catch(() => [])).length === 2);
    await bothAnswer();
    const source = await servers.serverOf(SLOT);
    const target = servers.servers.find((server) => server !== source) ?? source;
    await servers.moveSlot(SLOT, target);
    await bothAnswer();
    expect(await subscriptionsOf(source)).toBeLessThan(100);
    await Promise.all(servers.servers.map(killClients));
    await bothAnswer();
  });
});
