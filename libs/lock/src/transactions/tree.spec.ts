import { setImmediate as realTurn } from 'node:timers/promises';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  afterCommit,
  currentLease,
  DistributedLock,
  LockEvents,
  LockService,
  outsideLocks,
} from '../index.js';
import { LockTestingModule, TestLocks } from '../entries/testing.js';
import { gate } from '../testing/strategy-contract/assertions.js';
import { asAwaitedListeners, asListeners } from '../core/features/events/listener-delay.js';
import { Level } from './state/transaction-level.js';
import { Transaction } from './state/transaction.js';

const nextTurn = realTurn;

class Shop {
  @DistributedLock('stock:byId:<_id>', { normalize: true })
  async sell(_id: string): Promise<string | undefined> {
    return currentLease()?.key;
  }
}

let app: TestingModule;
let locks: LockService;
let store: TestLocks;

beforeEach(async () => {
  const imports = [LockTestingModule.forTest({ transactions: undefined })];
  app = await (await Test.createTestingModule({ imports, providers: [Shop] }).compile()).init();
  [locks, store] = [app.get(LockService), app.get(TestLocks)];
  jest.useFakeTimers({ doNotFake: ['nextTick', 'setImmediate', 'queueMicrotask'] });
});

afterEach(() => {
  jest.useRealTimers();
  return app.close();
});

const sleep = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));
const taken = () => store.log.filter(({ what }) => what === 'acquired').map(({ key }) => key);

/** Lets virtual time pass until the promise has settled. */
async function inVirtualTime<T>(promise: Promise<T>): Promise<T> {
  let isSettled = false;
  void promise.catch(() => undefined).finally(() => (isSettled = true));
  for (let step = 0; step < 1_000; step += 1) {
    await nextTurn();
    if (isSettled) return promise;
    await jest.advanceTimersByTimeAsync(250);
  }
  throw new Error('It hangs.');
}

describe('nested calls for their caller’s key', () => {
  it('take turns in order, however long, without asking the store', async () => {
    const log: string[] = [];
    const nested = (name: string) =>
      locks.run('a', () => (log.push(name), sleep(20_000).then(() => log.push(name))), { whenBusy: 'skip' });
    await inVirtualTime(locks.run('a', () => Promise.all(['x', 'y', 'z'].map(nested))));
    expect([log.join(''), taken()]).toEqual(['xxyyzz', ['a']]);
  });

  it.each([
    [{ shared: true }, { shared: true }],
    [{}, { shared: true }],
    [{ limit: 2 }, { limit: 2 }],
  ])('run side by side under %j with %j', async (outer, inner) => {
    const met = gate();
    const both = () =>
      Promise.all([locks.run('a', () => met.passed, inner), locks.run('a', () => met.open(), inner)]);
    await expect(inVirtualTime(locks.run('a', both, outer))).resolves.toHaveLength(2);
  });

  it('re-enter without a turn when they acquire by hand', async () => {
    await inVirtualTime(
      locks.run('a', async () => {
        await using one = await locks.acquire('a');
        await using other = await locks.acquire('a');
        expect(await locks.run('a', ({ token }) => [token, token])).toEqual([one.token, other.token]);
      }),
    );
  });

  it('fail with the cause in a cycle', async () => {
    const cross = (one: string, other: string) =>
      locks.run(one, () => sleep(1).then(() => locks.run(other, () => 1)));
    const both = locks.run(['a', 'b'], () => Promise.all([cross('a', 'b'), cross('b', 'a')]));
    await expect(inVirtualTime(both)).rejects.toThrow('deadlock with a parallel nested call');
  });

  it('fail with the cause when the sibling waits for them', async () => {
    const second = gate();
    const both = locks.run('a', () =>
      Promise.all([locks.run('a', () => second.passed), locks.run('a', () => 1).finally(second.open)]),
    );
    await expect(inVirtualTime(both)).rejects.toThrow('made no progress');
  });

  it.each(['signal', 'loss'])('stop waiting at a %s', async (cause) => {
    const [first, own] = [gate(), new AbortController()];
    const wait = async () => {
      void locks.run('a', () => first.passed, { whenLost: 'ignore' });
      const waiting = locks.run('a', () => 'ran', { signal: own.signal }).catch(String);
      await nextTurn();
      await (cause === 'loss' ? store.makeLost('a') : own.abort('gave up'));
      return waiting.finally(first.open);
    };
    expect(await locks.run('a', wait, { whenLost: 'ignore' })).toMatch(
      cause === 'loss' ? 'was lost' : 'gave up',
    );
  });
});

describe('a transaction', () => {
  const inTransaction = <T>(work: () => Promise<T>) => locks.run('order', work, { transaction: true });

  it('asks the store once for the key of parallel calls', async () => {
    await inTransaction(() => Promise.all([1, 2, 3].map(() => locks.run('a', () => nextTurn()))));
    expect(taken()).toEqual(['order', 'a']);
  });

  it('is busy for a non-waiting call while a sibling has the key', async () => {
    const job = () => locks.run('a', () => nextTurn('ran'), { whenBusy: 'skip' });
    expect(await inTransaction(() => Promise.all([job(), job()]))).toEqual(['ran', undefined]);
  });

  it('leaves behind an un-awaited call that waits for another key', async () => {
    const other = await locks.acquire('a');
    const { late } = await inTransaction(async () => ({
      late: locks.run('a', () => 'ran', { transaction: true }),
    }));
    await other.release();
    expect([await late, await store.isHeld('a')]).toEqual(['ran', false]);
  });

  it('of the application keeps exclusive locks, and none with a limit', async () => {
    const transaction = new Transaction({ begunBy: 'application' });
    await transaction.enter(() =>
      Promise.all([locks.run('a', () => 1), locks.run('b', () => 1, { limit: 2 })]),
    );
    expect([await store.isHeld('a'), await store.isHeld('b')]).toEqual([true, false]);
    await transaction.end(true);
    expect(await store.isHeld('a')).toBe(false);
  });

  describe('with listeners that have its key', () => {
    const listener = (work: () => Promise<unknown>) => asListeners([], () => inTransaction(work));

    it.each([1, 3])('commits after 20 of them, which each make %d calls of 3.5 seconds', async (calls) => {
      let ended = 0;
      const listen = async () => {
        for (let call = 0; call < calls; call += 1) await inTransaction(() => sleep(3_500));
        ended += 1;
      };
      const send = async () => void Array.from({ length: 20 }, () => asListeners([], listen));
      await inVirtualTime(inTransaction(send));
      expect(ended).toBe(20);
    });

    it('fails if one does not end, although that has not written yet', async () => {
      const never = gate();
      const send = async () => void listener(() => never.passed).catch(String);
      await expect(inVirtualTime(inTransaction(send))).rejects.toThrow('afterCommit(() => this.events.emit');
      never.open();
    });

    it('commits after 30 of them that make their calls only while it waits for the first', async () => {
      let ended = 0;
      const listen = (delay: number) => sleep(delay).then(() => inTransaction(() => sleep(2_000)));
      const send = async () => {
        void listener(() => sleep(2_000));
        for (let index = 0; index < 30; index += 1)
          void asListeners([], () => listen(500)).then(() => (ended += 1));
      };
      await inVirtualTime(inTransaction(send));
      expect(ended).toBe(30);
    });

    it.each<[string, (listen: () => unknown) => unknown]>([
      ['an emitAsync() that is not awaited', (listen) => void asAwaitedListeners([], listen)],
      [
        'a nested call that has ended',
        (listen) => locks.run('stock', () => asListeners([], () => void sleep(0).then(listen))),
      ],
    ])('fails if one of %s does not end', async (title, send) => {
      const never = gate();
      const key = title.includes('nested') ? 'stock' : 'order';
      const listen = () => locks.run(key, () => never.passed, { transaction: true }).catch(String);
      const method = async () => (await send(listen), sleep(500));
      await expect(inVirtualTime(inTransaction(method))).rejects.toThrow('was still running');
      never.open();
    });

    it('fails if one emits its own event for ever', async () => {
      const send = async (): Promise<void> => void listener(() => sleep(500).then(send)).catch(String);
      await expect(inVirtualTime(inTransaction(send))).rejects.toThrow('was still running');
    });

    it.each([
      ['another key', 'mail', true],
      ['no transaction', 'order', false],
    ])('commits without a slow one that has %s', async (_title, key, transaction) => {
      const never = gate();
      const slow = () => void locks.run(key, () => never.passed, { transaction }).catch(String);
      expect(await inVirtualTime(inTransaction(async () => (asListeners([], slow), 'sold')))).toBe('sold');
      never.open();
    });
  });

  describe('whose work does not end', () => {
    let transaction: Transaction;
    const write = () =>
      transaction.query(
        'UPDATE a SET n = 1',
        () => sleep(100).then(() => 'inside'),
        async () => 'outside',
      );
    const commitAfter = (start: () => unknown) =>
      inVirtualTime(
        transaction.ending.runInCallback(
          (work: () => Promise<void>) => work(),
          async () => void start(),
        ),
      );
    beforeEach(() => void (transaction = new Transaction({ begunBy: 'lock' }, 'order')));

    it('fails when a nested call has written', async () => {
      const never = gate();
      await expect(commitAfter(() => locks.run('a', () => write().then(() => never.passed)))).rejects.toThrow(
        'did not end in time',
      );
      never.open();
    });

    it('rolls a savepoint back without waiting for an operation outside it', async () => {
      const stopWaiting = transaction.enter(() => transaction.waitFor('save()'));
      // The fake timers stand still, so a wait would never end.
      await expect(transaction.beforeRollback(new Level(transaction.root))).resolves.toBeUndefined();
      stopWaiting();
    });

    it('rolls back after a throw, although a loop of writes would go on', async () => {
      const loop = (): Promise<unknown> => write().then(loop);
      const looping = transaction.enter(loop).catch(String);
      await inVirtualTime(transaction.beforeRollback(transaction.root));
      transaction.abandon();
      expect(await inVirtualTime(looping)).toContain('was rolled back');
    });

    it('commits, and lets a loop of queries go on outside', async () => {
      const loop = async (): Promise<string> => ((await write()) === 'inside' ? loop() : 'outside');
      let looping = Promise.resolve('');
      await commitAfter(() => (looping = loop()));
      expect(await inVirtualTime(looping)).toBe('outside');
    });
  });
});

describe('afterCommit without a transaction', () => {
  it('runs at once outside any lock', () => {
    const work = jest.fn();
    afterCommit(work);
    expect(work).toHaveBeenCalledTimes(1);
  });

  it('runs after the release of a successful call only', async () => {
    const seen: unknown[] = [];
    const register = () => afterCommit(async () => seen.push(await store.isHeld('a')));
    await locks.run('a', () => (register(), Promise.reject(new Error('no')))).catch(() => undefined);
    await locks.run('a', () => locks.run('a', register).then(() => nextTurn()));
    await nextTurn();
    expect(seen).toEqual([false]);
  });

  it.each([afterCommit, outsideLocks])('%p refuses a promise, whose work has begun already', (wayOut) => {
    expect(() => wayOut(Promise.resolve() as never)).toThrow('takes a function');
  });
});

describe('another spelling of a key', () => {
  const uuid = '0F8FAD5B-D9CB-469F-A165-70867728950E';

  it.each([
    ['007', '7'],
    ['Ann ', 'ann'],
    [uuid, uuid.toLowerCase()],
  ])('%j takes %j, and shows as typed', async (typed, normal) => {
    const told: string[] = [];
    for (const name of ['waiting', 'acquired', 'released'] as const)
      app.get(LockEvents).on(name, ({ key }) => told.push(key));
    const key = `stock:byId:${typed}`;
    expect(await app.get(Shop).sell(typed)).toBe(key);
    expect([taken(), told]).toEqual([[`stock:byid:${normal}`], [key, key, key]]);
  });

  it('is another lock with normalize: false', async () => {
    await locks.run(['code:007', 'user:Ann'], () => 1, { normalize: false });
    expect(taken()).toEqual(['code:007', 'user:Ann']);
  });

  it('is freed by one forced release', async () => {
    await using lease = await locks.acquire(`stock:${uuid}`);
    await locks.forceRelease(lease.key);
    await nextTurn();
    expect(await store.isHeld(lease.key.toLowerCase())).toBe(false);
  });
});

it('tryAcquire takes an undefined waitTime for its own default', async () => {
  await using lease = await locks.acquire('a');
  expect(
    await Promise.race([locks.tryAcquire(lease.key, { waitTime: undefined }), nextTurn('waits')]),
  ).toBeNull();
});

it('fails a transaction whose savepoints wait for each other', async () => {
  const transaction = new Transaction({ begunBy: 'lock' }, 'a');
  const older = await transaction.begin(true);
  await transaction.begin(true, older);
  await expect(older && inVirtualTime(transaction.release(older))).rejects.toThrow('waited for each other');
});
