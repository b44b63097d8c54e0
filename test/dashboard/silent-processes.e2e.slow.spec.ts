import { join } from 'node:path';
import { Test, type TestingModule } from '@nestjs/testing';
import { LockModule, LockService, type LockList } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { throwawayFolder } from '../../demo/databases/unprivileged-user';
import { beforeTimer } from '../support/before-timer';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import type { ServerCommand } from '../support/servers/server-process';
import { ThrowawayServer } from '../support/servers/throwaway-server';

jest.setTimeout(120_000);

const WORKER = compiledWorker(join(__dirname, 'silent.worker.ts'));

/** A process that holds and wants locks: see `silent.worker.ts`. */
class Worker extends ThrowawayServer {
  constructor(private readonly args: readonly string[]) {
    super(throwawayFolder('silent'));
  }

  protected command(): ServerCommand {
    return {
      file: process.execPath,
      args: [WORKER, ...this.args],
      cwd: join(__dirname, '../..'),
      env: { NODE_ENV: '', NODE_OPTIONS: '' },
      ready: /^ready$/m,
    };
  }
}

describe('the list of locks', () => {
  let server: RedisServer;
  let application: TestingModule;
  let locks: LockService;

  beforeAll(async () => {
    server = await startRedis();
    application = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: redisLock({ url: server.url }), shutdownTimeout: 0 })],
    }).compile();
    await application.init();
    locks = application.get(LockService);
  });
  afterAll(async () => {
    await application?.close();
    await server?.stop();
  });

  it('names the holders and waiters whose process does not answer', async () => {
    const [paused, killed] = [
      new Worker([server.url, 'hold:import', 'want:stock']),
      new Worker([server.url, 'hold:stock']),
    ];
    // The first process wants the lock that the second one has.
    await killed.start();
    await paused.start();
    const waiting = ['import', 'stock'].map((key) => locks.run(key, () => key, { waitTime: 100_000 }));
    const list = (): Promise<LockList> => locks.list();
    const answers = (key: string, { locks: all }: LockList): unknown => {
      const lock = all.find((each) => each.key === key);
      return {
        holders: lock?.holders.map(({ process: { pid, answers } }) => [pid, answers]),
        waiters: lock?.waiters.map(({ process: { pid, answers } }) => [pid, answers]),
      };
    };
    await eventually('all wait', async () => (await locks.inspect('stock')).waiters.length === 2);
    const before = await list();
    expect(before.processes).toBe(3);
    expect(answers('import', before)).toEqual({
      holders: [[paused.pid, true]],
      waiters: [[process.pid, true]],
    });

    const { pid } = killed;
    paused.pause();
    await killed.kill();
    const after = await beforeTimer(5_000, list());
    expect(after.processes).toBe(1);
    expect(answers('import', after)).toEqual({
      holders: [[paused.pid, false]],
      waiters: [[process.pid, true]],
    });
    expect(answers('stock', after)).toEqual({
      holders: [[pid, false]],
      waiters: expect.arrayContaining([
        [paused.pid, false],
        [process.pid, true],
      ]) as unknown,
    });

    paused.resume();
    await eventually('it answers again', async () => (await list()).processes === 2);
    await paused.stop();
    await locks.forceRelease('import');
    await locks.forceRelease('stock');
    await Promise.all(waiting);
  });
});
