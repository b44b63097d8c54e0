import timers, { setTimeout as sleep } from 'node:timers/promises';
import { ConsoleLogger } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import {
  afterCommit,
  createLocks,
  LockModule,
  LockService,
  memoryLock,
  outsideLocks,
} from 'nestjs-distributed-lock';
import { LockTestingModule, replaceLocks, TestLocks } from 'nestjs-distributed-lock/testing';
import { beforeTimer } from '../support/before-timer';
import { printed } from '../support/printed';

let steps: string[];
beforeEach(() => (steps = []));
afterEach(() => {
  jest.useRealTimers();
  jest.restoreAllMocks();
});

const mail = async () => steps.push(await sleep(100, 'mail'));
const hang = () => new Promise(() => undefined);

async function start(testLocks = new TestLocks()) {
  const database = { provide: 'database', useValue: { onApplicationShutdown: () => steps.push('closed') } };
  const imports = [LockTestingModule.forTest({ locks: testLocks })];
  const app = await Test.createTestingModule({ imports, providers: [database] })
    .setLogger(new ConsoleLogger())
    .compile();
  const locks = (await app.init()).get(LockService);
  const order = (work: () => unknown) => locks.run('order:1', () => afterCommit(work), { transaction: true });
  return { app, locks, order, testLocks };
}

describe('a shutdown', () => {
  it.each<[string, (locks: LockService) => unknown]>([
    ['sends a mail', mail],
    ['takes a lock', (locks) => sleep(100).then(() => locks.run('order:1', mail))],
    ['starts a call without awaiting it', (locks) => sleep(100).then(() => void locks.run('order:1', mail))],
    ['calls afterCommit() again', () => sleep(100).then(() => afterCommit(mail))],
  ])('closes the databases after work that %s', async (_, work) => {
    const { app, locks, order } = await start();
    await order(() => work(locks));
    await app.close();
    expect(steps).toEqual(['mail', 'closed']);
    expect(printed()).not.toContain('abandons');
  });

  it('waits for work that a call registers after its end', async () => {
    const { app, locks } = await start();
    const later = async () => {
      await sleep(20);
      await locks.run('order:2', () => undefined);
      afterCommit(mail);
    };
    await Promise.all(await locks.run('order:1', () => [later()]));
    await app.close();
    expect(steps).toEqual(['mail', 'closed']);
  });

  it('waits for other work, but not for the work that closes', async () => {
    const { app, order } = await start();
    await order(mail);
    await beforeTimer(2_500, new Promise((closed) => void order(() => app.close().then(closed))));
    expect(steps).toEqual(['mail', 'closed']);
    expect(printed()).not.toContain('abandons');
  });

  it('abandons and logs work that hangs on a fake timer', async () => {
    const { app, order } = await start();
    jest.useFakeTimers();
    // As the fake timers of node:test do.
    jest.spyOn(timers, 'setTimeout').mockImplementation(hang);
    for (let count = 0; count < 2; count += 1) await order(() => new Promise((done) => setTimeout(done, 10)));
    await app.close();
    expect(printed().match(/abandons.*?run/g)).toEqual([
      'abandons unfinished work of afterCommit(): 2 callbacks of LockService.run',
    ]);
    expect(printed()).toContain('Make the work shorter');
    expect(printed()).not.toContain('has not begun');
  });

  it('says that work waits for its job, with remedies that work', async () => {
    const { app, locks, order } = await start();
    await new Promise<void>((done) => {
      void locks.run('job', async () => {
        await order(() => steps.push('inside'));
        steps.push('after the step');
        await outsideLocks(() => order(() => steps.push('outside')));
        done();
        await hang();
      });
    });
    await app.close();
    expect(steps).toEqual(['after the step', 'outside', 'closed']);
    expect(printed()).toMatch(
      /1 callback of LockService\.run\. .* has not begun.* outermost lock.* outsideLocks\(\)/,
    );
    expect(printed()).not.toContain('Make the work shorter');
  });

  it('follows the fake timers that a test advances', async () => {
    const locks = await createLocks({ strategy: memoryLock() });
    await locks.acquire('order:1');
    jest.spyOn(timers, 'setTimeout').mockResolvedValue(undefined);
    const later = new Promise((done) => setTimeout(done, 2_500, 'still open').unref());
    expect(await Promise.race([locks.close(), later])).toBeUndefined();
  });

  it('stays within its longest time, though that leaves under three seconds', async () => {
    const locks = await createLocks({ strategy: memoryLock(), shutdownTimeout: 0 });
    await locks.run('order:1', () => afterCommit(hang));
    // Both sides then count timers, however busy the machine is.
    jest.spyOn(performance, 'now').mockReturnValue(performance.now());
    await expect(beforeTimer(2_700, locks.close())).resolves.toBeUndefined();
  });

  it('of createLocks() waits for the work of its own calls only', async () => {
    await (await start()).order(hang);
    afterCommit(hang);
    const locks = await createLocks({ strategy: memoryLock() });
    await locks.run('order:1', () => afterCommit(mail));
    await beforeTimer(2_500, locks.close());
    expect(steps).toEqual(['mail']);
  });

  it('does not wait for the work of an open transaction', async () => {
    const { app, locks } = await start();
    const close = () => {
      afterCommit(mail);
      return app.close();
    };
    await expect(locks.run('order:1', close, { transaction: true })).rejects.toThrow('was lost');
    expect(steps).toEqual(['closed']);
    expect(printed()).not.toContain('abandons');
  });
});

describe('TestLocks.settled()', () => {
  it('follows work through all applications, also if some fails', async () => {
    const { order, testLocks } = await start();
    const builder = Test.createTestingModule({ imports: [LockModule.forRoot({ strategy: memoryLock() })] });
    replaceLocks(builder, testLocks);
    const other = (await builder.compile()).get(LockService);
    await order(() => sleep(20).then(() => Promise.reject(new Error('no mail service'))));
    await order(() => sleep(20).then(() => other.run('order:2', () => afterCommit(mail))));
    await testLocks.settled();
    expect(steps).toEqual(['mail']);
  });

  it('does not wait for the work that calls it', async () => {
    const { order, testLocks } = await start();
    await order(mail);
    await beforeTimer(2_500, new Promise((done) => void order(() => testLocks.settled().then(done))));
    expect(steps).toEqual(['mail']);
  });

  it('skips the work of open and of rolled-back transactions', async () => {
    const { locks, testLocks } = await start();
    const fail = async () => {
      afterCommit(mail);
      await testLocks.settled();
      throw new Error('sold out');
    };
    await locks.run('job', async () => {
      await expect(locks.run('order:1', fail, { transaction: true })).rejects.toThrow('sold out');
      await testLocks.settled();
    });
    expect(steps).toEqual([]);
  });
});
