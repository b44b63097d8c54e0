import { join } from 'node:path';
import { Redis } from 'ioredis';
import { throwawayFolder } from '../../demo/databases/unprivileged-user';
import { beforeTimer } from '../support/before-timer';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import type { ServerCommand } from '../support/servers/server-process';
import { ThrowawayServer } from '../support/servers/throwaway-server';

jest.setTimeout(120_000);

const WORKER = compiledWorker(join(__dirname, 'jobs.worker.ts'));

/** One of the two processes: see `jobs.worker.ts`. */
class BatchServer extends ThrowawayServer {
  constructor(
    readonly name: string,
    private readonly url: string,
  ) {
    super(throwawayFolder('batch'));
  }

  protected command(): ServerCommand {
    const root = join(__dirname, '../..');
    return {
      file: process.execPath,
      args: [WORKER, this.name, this.url],
      cwd: root,
      env: { NODE_ENV: '', NODE_OPTIONS: '' },
      ready: /^ready$/m,
    };
  }
}

describe('two batch servers with the same job, and one leader', () => {
  let server: RedisServer;
  let redis: Redis;
  let both: readonly [BatchServer, BatchServer];

  beforeAll(async () => {
    server = await startRedis();
    redis = new Redis(server.url);
  });
  beforeEach(async () => {
    await redis.flushall();
    both = [new BatchServer('one', server.url), new BatchServer('two', server.url)];
    await Promise.all(both.map((batch) => batch.start()));
  });
  afterEach(() => Promise.all(both.map((batch) => batch.stop())));
  afterAll(async () => {
    redis?.disconnect();
    await server?.stop();
  });

  const story = (): Promise<string[]> => redis.lrange('story', 0, -1);
  /** The names of the servers that reported this, in order. */
  const who = async (what: string): Promise<readonly string[]> =>
    (await story()).filter((line) => line.endsWith(` ${what}`)).map((line) => line.split(' ', 1)[0] ?? '');
  const untilSomebody = async (what: string, times: number): Promise<readonly string[]> => {
    await eventually(`somebody ${what}`, async () => (await who(what)).length >= times);
    return who(what);
  };
  const named = (name: string | undefined): BatchServer => {
    const found = both.find((batch) => batch.name === name);
    if (found === undefined) throw new Error(`There is no server "${name}".`);
    return found;
  };

  it('run a long job once, and take over when its server is killed', async () => {
    const [first] = await untilSomebody('begins', 1);
    // Both servers have skipped many ticks, for longer than the ttl. So the lease was renewed.
    await untilSomebody('skips', 14);
    expect(new Set(await who('skips')).size).toBe(2);
    expect(await who('begins')).toEqual([first]);

    await named(first).kill();
    const begins = await untilSomebody('begins', 2);
    expect(begins).toEqual([first, both.find(({ name }) => name !== first)?.name]);
    expect(await who('ends')).toEqual([]);

    await redis.set('may-end', '1');
    await untilSomebody('ends', 1);
    await untilSomebody('begins', 3);
  });

  it('elect another leader within a ttl when the leader is killed', async () => {
    const [first] = await untilSomebody('leads', 1);
    await named(first).kill();
    // Its ttl is 1.5 s, and the default is 10 s.
    const leaders = await beforeTimer(6_500, untilSomebody('leads', 2));
    expect(leaders).toEqual([first, both.find(({ name }) => name !== first)?.name]);
  });

  it('elect another leader when the leader is paused, and tell the old one', async () => {
    const [first] = await untilSomebody('leads', 1);
    named(first).pause();
    const leaders = await untilSomebody('leads', 2);
    expect(leaders).toEqual([first, both.find(({ name }) => name !== first)?.name]);
    expect(await who('is told that it leads no more')).toEqual([]);

    named(first).resume();
    expect(await untilSomebody('is told that it leads no more', 1)).toEqual([first]);
    // The old leader has queued again, behind the new one.
    await named(leaders[1]).kill();
    expect(await untilSomebody('leads', 3)).toEqual([...leaders, first]);
  });
});
