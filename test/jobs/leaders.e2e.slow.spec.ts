import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { throwawayFolder } from '../../demo/databases/unprivileged-user';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';
import type { ServerCommand } from '../support/servers/server-process';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { ThrowawayServer } from '../support/servers/throwaway-server';

jest.setTimeout(120_000);

const WORKER = compiledWorker(join(__dirname, 'leaders.worker.ts'));

/** One of the three processes: see `leaders.worker.ts`. */
class FeedServer extends ThrowawayServer {
  constructor(
    readonly name: string,
    private readonly args: readonly string[],
  ) {
    super(throwawayFolder('feed'));
  }

  protected command(): ServerCommand {
    return {
      file: process.execPath,
      args: [WORKER, this.name, ...this.args],
      cwd: join(__dirname, '../..'),
      env: { NODE_ENV: '', NODE_OPTIONS: '' },
      ready: /^ready$/m,
    };
  }
}

describe.each<[string, () => Promise<SharedServer>]>([
  ['sqlLock', sharedPostgres],
  ['redisLock', startRedis],
])('three processes with a @Leader that subscribes and returns, with %s', (_, startStore) => {
  let store: SharedServer;
  let folder: string;
  let servers: FeedServer[] = [];

  beforeEach(async () => {
    folder = mkdtempSync(join(tmpdir(), 'leaders-'));
    writeFileSync(join(folder, 'story'), '');
    store = await startStore();
  });
  afterEach(async () => {
    await Promise.all(servers.splice(0).map((server) => server.stop()));
    rmSync(folder, { recursive: true });
    await store?.stop();
  });

  const story = (): string[] => readFileSync(join(folder, 'story'), 'utf8').split('\n').slice(0, -1);

  async function startAll(ttl: string): Promise<void> {
    servers = ['a', 'b', 'c'].map((name) => new FeedServer(name, [store.url, ttl, join(folder, 'story')]));
    await Promise.all(servers.map((server) => server.start()));
  }

  async function leaderOf(term: number): Promise<FeedServer> {
    const starts = (): string[] => story().filter((line) => line.endsWith('starts'));
    await eventually(`term ${term}`, () => starts().length >= term);
    return servers.find(({ name }) => starts()[term - 1] === `${name} starts`) as FeedServer;
  }

  it('have exactly one leader, which hands over at SIGTERM long before its ttl', async () => {
    await startAll('1h');
    const expected: string[] = [];
    for (const term of [1, 2, 3]) {
      const leader = await leaderOf(term);
      expect(story()).toEqual([...expected, `${leader.name} starts`]);
      await leader.stop();
      expected.push(`${leader.name} starts`, `${leader.name} stops`);
    }
    expect(story()).toEqual(expected);
    expect(new Set(expected).size).toBe(6);
  });

  it('replace a killed leader and a paused one, which learns it and is elected again', async () => {
    await startAll('3s');
    await (await leaderOf(1)).kill();
    const paused = await leaderOf(2);
    paused.pause();
    const third = await leaderOf(3);
    paused.resume();
    await eventually('it is told', () => story().includes(`${paused.name} stops`));
    await third.stop();
    expect(await leaderOf(4)).toBe(paused);
  });
});
