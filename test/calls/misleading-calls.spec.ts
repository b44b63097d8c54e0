import { setTimeout as sleep } from 'node:timers/promises';
import { ConsoleLogger } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import {
  createLocks,
  currentLease,
  DistributedLock,
  LockModule,
  type Lease,
  LockLostError,
  type Locks,
  memoryLock,
} from 'nestjs-distributed-lock';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';

let locks: Locks;
beforeEach(async () => (locks = await createLocks({ strategy: memoryLock() })));
afterEach(() => locks.close());

describe('a lost lock', () => {
  const wait = ({ signal }: Pick<Lease, 'signal'>) => sleep(600_000, undefined, { signal });
  const ABORTED = { name: 'AbortError' };

  it('is logged once if callers get the error of a timer', async () => {
    const calls = ['export:1', 'export:2'].map((key) => locks.run(key, wait, { holdAtMost: 100 }));
    expect(await Promise.allSettled(calls)).toMatchObject([{ reason: ABORTED }, { reason: ABORTED }]);
    expect(
      printed().match(/LockService.run lost its lock on export:.: it was held for holdAtMost/g),
    ).toHaveLength(1);
  });

  it('is logged with the template of a method, because its key can have personal data', async () => {
    class Exports {
      @DistributedLock('export:<0>', { holdAtMost: 100 })
      async create(user: string): Promise<string> {
        return sleep(600_000, user, { signal: currentLease()?.signal });
      }
    }
    const imports = [LockModule.forRoot({ strategy: memoryLock() })];
    const app = await Test.createTestingModule({ imports, providers: [Exports] })
      .setLogger(new ConsoleLogger())
      .compile();
    await expect((await app.init()).get(Exports).create('private')).rejects.toMatchObject(ABORTED);
    await app.close();
    expect(printed()).toContain('Exports.create lost its lock on export:<0>:');
  });

  it('is logged for the work of a lease', async () => {
    await using lease = await locks.acquire('export');
    await expect(lease.run(() => locks.forceRelease('export').then(() => wait(lease)))).rejects.toMatchObject(
      ABORTED,
    );
    expect(printed()).toContain('LockService.acquire lost its lock on export: it was released by force');
  });

  it('is not logged if the caller learns of it, or never happened', async () => {
    const check = (lease: Lease) => locks.forceRelease('export').then(() => lease.assertHeld());
    await expect(locks.run('export', check)).rejects.toThrow(LockLostError);
    await expect(locks.run('export', () => wait({ signal: AbortSignal.abort() }))).rejects.toMatchObject(
      ABORTED,
    );
    expect(printed()).toBe('');
  });

  it('is not logged for a leader that outlasts the shutdown', async () => {
    locks = await createLocks({ strategy: memoryLock(), shutdownTimeout: 0 });
    const leading = locks.lead('feed', (_, lease) => wait(lease));
    await eventually('it leads', () => printed().includes('leads'));
    await Promise.all([locks.close(), leading]);
    expect(printed()).not.toContain('lost');
  });
});

describe('LockService', () => {
  it.each([
    'order:undefined',
    'order:NaN',
    'order:[object Object]',
    'order::undefined',
    'order:<id>',
    'order-<order.id>',
  ])('refuses the key %s', async (key) => {
    await expect(locks.run(key, () => 1)).rejects.toMatchObject({ code: 'LOCK_KEY', key });
  });

  it('refuses one key among several', async () => {
    await expect(locks.acquire(['cart:1', 'order:undefined'])).rejects.toThrow(
      'got the key "order:undefined"',
    );
  });

  it('takes keys that only look alike', async () => {
    await locks.run(
      ['parent:null', 'order:', 'order:nullable', 'mail:<1@example.com>', 'tag:%3Cb%3E'],
      () => 1,
    );
    await locks.run(['login:::ffff:192.0.2.1', 'net:2001:db8::', '::1', 'Billing::Run'], () => 1);
    expect(printed()).toBe('');
  });
});
