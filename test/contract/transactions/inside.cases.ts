/** Rules 3 and 5 of `docs/rules.md`: nested calls, work that is not awaited, and the application's own transaction. */
import { AsyncLocalStorage } from 'node:async_hooks';
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import { TransactionHost } from '@nestjs-cls/transactional';
import { afterCommit, currentLease, outsideLocks } from 'nestjs-distributed-lock';
import { gate } from '../../../libs/lock/src/testing/strategy-contract/assertions';
import { LAYERS } from '../../programs/applications';
import { eventually } from '../../support/eventually';
import { outcome } from '../../support/typeorm/lock-bench';
import { fails, later, stepsOf, times, type ApplicationBench } from './application-bench';

export function insideCases(bench: ApplicationBench): void {
  const { locked, counter, bump, note, notes } = stepsOf(bench);

  it.each([true, false])(
    'siblings take turns at their caller’s key (transaction: %s)',
    async (transaction) => {
      await locked(() => times(10, () => locked(bump, 'stock', { transaction, waitTime: 0 })), 'stock', {
        transaction,
      });
      expect(await counter()).toBe(10);
    },
  );

  it('the commit waits for an un-awaited call that borrows the key', async () => {
    await times(6, () =>
      locked(() => void locked(() => sleep(20).then(() => bump()), 'stock', { transaction: false })),
    );
    expect(await counter()).toBe(6);
  });

  it('the commit waits for the queries and transactions of a listener', async () => {
    await locked(() => void counter().then(() => note(1)));
    await locked(() => void bench.app.transaction(() => sleep(20).then(() => note(2))));
    expect(await notes()).toEqual([1, 2]);
  });

  it('work after the commit begins afresh', async () => {
    const later = gate();
    const { late } = await locked(() => ({
      late: later.passed.then(() => Promise.all([note(1), locked(bump)])),
    }));
    later.open();
    await late;
    expect([await notes(), await counter()]).toEqual([[1], 1]);
  });

  it('work after a rollback may read, and writes only with outsideLocks', async () => {
    const later = gate();
    let late: Promise<unknown[]> | undefined;
    const works = [
      counter,
      () => note(1),
      () => locked(bump),
      () => bench.app.transaction(bump),
      () => outsideLocks(() => locked(() => note(2))),
    ];
    await outcome(
      locked(() => {
        late = later.passed.then(() => Promise.all(works.map((work) => work().then(() => 'fine', String))));
        return fails();
      }),
    );
    later.open();
    const refused: unknown = expect.stringContaining('outsideLocks');
    expect(await late).toEqual(['fine', refused, refused, refused, 'fine']);
    expect([await notes(), await counter()]).toEqual([[2], 0]);
  });

  it.each<[string, () => Promise<unknown>]>([
    ['a write through the ORM', () => bench.app.count()],
    ['a transaction', () => bench.app.transaction(bump)],
    ['a nested call', () => locked(bump)],
  ])('the rollback waits for %s that is not awaited, and undoes it', async (_title, work) => {
    let unawaited: Promise<string> | undefined;
    const method = () => ((unawaited = outcome(work())), fails());
    await expect(locked(method)).rejects.toThrow('no');
    expect([await unawaited, await counter()]).toEqual(['fine', 0]);
  });

  it('a savepoint that fails leaves its siblings alone', async () => {
    const item = (id: number) =>
      bench.app.transaction(() => note(id).then(() => (id === 0 ? fails() : counter())));
    const [items] = await locked(() => Promise.all([times(3, (id) => outcome(item(id))), bump()]));
    expect([items, await notes(), await counter()]).toEqual([['no', 'fine', 'fine'], [1, 2], 1]);
  });

  /** Runs a failing savepoint that waits for work which was begun outside it, as with a DataLoader. */
  const failAfter = (loader: () => Promise<unknown>, key = 'stock', id = 1) =>
    locked(async () => {
      const wanted = gate();
      const loaded = wanted.passed.then(() => loader());
      await outcome(
        bench.app.transaction(() =>
          note(id)
            .then(() => wanted.open())
            .then(() => loaded)
            .then(fails),
        ),
      );
      await note(3);
    }, key);

  it('a savepoint can wait for a read from outside it', async () => {
    await failAfter(counter);
    expect(await notes()).toEqual([3]);
  });

  // Side by side, because each interleaved query waits for a second.
  it('the call fails when a rollback undoes the write of interleaved work, or what such work has read', async () => {
    const calls = [failAfter(() => note(2)), failAfter(notes, 'reader', 4)];
    await Promise.allSettled(calls);
    for (const call of calls) await expect(call).rejects.toThrow('the work of code that ran beside it');
    // No error gives the advice of another ORM.
    await expect(calls[0]).rejects.not.toThrow(
      bench.setup.client === 'TypeORM' ? /txHost/ : /manager|runner/,
    );
    expect(await notes()).toEqual([]);
  });

  it.each(['stock', 'account'])('a nested call on %s is undone when its caller catches', async (key) => {
    await locked(() => locked(() => bump().then(fails), key).catch(() => note(1)));
    expect([await notes(), await counter()]).toEqual([[1], 0]);
  });

  it.each([true, false])('a failing sibling leaves a plain one alone (first: %s)', async (isFirst) => {
    const siblings = [
      () => outcome(locked(() => note(1).then(fails), 'account')),
      () => locked(bump, 'account', { transaction: false }),
    ];
    await locked(() => Promise.all((isFirst ? siblings : siblings.reverse()).map((each) => each())));
    expect([await notes(), await counter()]).toEqual([[], 1]);
  });

  if (bench.setup.client in LAYERS) {
    it('a @Transactional() that fails is undone, awaited or not', async () => {
      const host = bench.app.module.get<TransactionHost>(TransactionHost);
      const item = (id: number) =>
        outcome(host.withTransaction(() => note(id).then(() => (id % 3 === 0 ? fails() : undefined))));
      await locked(() => times(3, item).then(() => void item(3)));
      expect(await notes()).toEqual([1, 2]);
    });
  }

  it('siblings in a transaction take keys in opposite orders', async () => {
    await locked(() =>
      Promise.all([locked(() => locked(bump, 'b'), 'a'), locked(() => locked(bump, 'a'), 'b')]),
    );
    expect(await counter()).toBe(2);
  });

  it.each([true, false])(
    'a lock lasts until the application’s commit (transaction: %s)',
    async (transaction) => {
      await times(4, () =>
        bench.app.transaction(async (manager) => {
          await times(2, () => locked(() => bump(manager), 'stock', { transaction }));
          await sleep(30);
        }),
      );
      expect(await counter()).toBe(8);
    },
  );

  it('a call shares a row with the transaction around it', async () => {
    await bench.app.transaction(async (manager) => {
      await bump(manager);
      await locked(bump);
      await bump();
      // TypeORM's data source would begin a second transaction, whose write is refused.
      await bench.app.transaction(bump, bench.setup.client === 'TypeORM' ? manager : undefined);
    });
    expect(await counter()).toBe(4);
  });

  it.each([
    ['holdAtMost', 'promise'],
    ['forceRelease', 'promise'],
    ['holdAtMost', 'query'],
    ['holdAtMost', 'transaction of the application'],
  ])('the next call runs after %s of a hung %s', async (end, where) => {
    const [inside, never] = [gate(), gate()];
    const hang = async () => {
      await bump();
      inside.open();
      await (where === 'query'
        ? bench.app.query(`SELECT ${bench.isPostgres ? 'pg_sleep' : 'SLEEP'}(100)`)
        : never.passed);
    };
    const call = () => locked(hang, 'stock', end === 'holdAtMost' ? { holdAtMost: 500 } : { ttl: 3_000 });
    const hung = outcome(where.startsWith('transaction') ? bench.app.transaction(call) : call());
    try {
      await Promise.race([inside.passed, hung]);
      if (end === 'forceRelease') await bench.app.locks.forceRelease(bench.key);
      await locked(bump);
    } finally {
      never.open();
    }
    expect(await hung).not.toBe('fine');
    expect(await counter()).toBe(1);
  });

  it('outsideLocks leaves lease and transaction, and keeps other contexts', async () => {
    const user = new AsyncLocalStorage<string>();
    let seen: unknown;
    const audit = () =>
      bench.app
        .transaction((manager) => bump(manager))
        .then(() => (seen = [currentLease()?.key, user.getStore()]));
    await outcome(
      user.run('ann', () =>
        locked(() =>
          note(1)
            .then(() => outsideLocks(audit))
            .then(fails),
        ),
      ),
    );
    expect([seen, await notes(), await counter()]).toEqual([[undefined, 'ann'], [], 1]);
  });

  it('outsideLocks keeps the tasks of a shared queue out of a failing call', async () => {
    const queue = [() => outsideLocks(() => note(1)), () => outsideLocks(() => note(2))];
    await outcome(locked(() => Promise.all(queue.map((task) => task())).then(fails)));
    expect(await notes()).toEqual([1, 2]);
  });

  it('afterCommit runs a call for the same key after the holder’s body', async () => {
    await locked(() => {
      afterCommit(() => locked(bump, 'stock', { waitTime: 0 }));
      return sleep(20).then(() => bump());
    });
    await eventually('both have counted', async () => (await counter()) === 2);
  });

  it('afterCommit never runs after a rollback, and logs its error', async () => {
    const logged = jest.spyOn(Logger.prototype, 'error').mockImplementation();
    const ran = jest.fn();
    await outcome(locked(() => locked(() => afterCommit(ran)).then(fails)));
    await locked(async () => {
      await outcome(bench.app.transaction(() => (afterCommit(ran), fails())));
      afterCommit(fails);
    });
    await eventually('the error is logged', () => logged.mock.calls.length === 1);
    expect(ran).not.toHaveBeenCalled();
  });

  it('a statement that would commit is refused before it is sent', async () => {
    await note(1);
    const statement = bench.isPostgres ? '/* done */ COMMIT WORK' : `TRUNCATE ${bench.table}`;
    await expect(locked(() => bump().then(() => bench.app.query(statement)))).rejects.toThrow('was not sent');
    expect([await notes(), await counter()]).toEqual([[1], 0]);
  });

  it('a UUID in capitals is the same lock', async () => {
    const uuid = randomUUID();
    await times(10, (index) =>
      bench.app.locks.run(`stock:${index % 2 ? uuid : uuid.toUpperCase()}`, () => bump(), {
        transaction: true,
      }),
    );
    expect(await counter()).toBe(10);
  });
}

/** A `SELECT` that writes through a function looks like a read. */
export function functionCases(bench: ApplicationBench): void {
  const { locked, note, notes } = stepsOf(bench);
  const byFunction = (id: number) => bench.query(`SELECT ${bench.table}_add(${id})`);

  it('writes nothing through a function after the rollback', async () => {
    let late = () => Promise.resolve('');
    await outcome(locked(() => ((late = later(() => byFunction(1))), fails())));
    expect([await late(), await notes()]).toEqual([expect.stringContaining('outsideLocks'), []]);
  });

  it('writes nothing through a function after the rollback of its savepoint', async () => {
    await locked(async () => {
      let late = [() => Promise.resolve('')];
      await outcome(
        bench.app.transaction(() => ((late = [later(() => byFunction(1)), later(notes)]), fails())),
      );
      await note(2);
      expect(await late[1]()).toBe('fine');
      await late[0]();
    });
    expect(await notes()).toEqual([2]);
  });

  it('fails the call when a rollback undoes a function’s write that interleaved work made or read', async () => {
    const calls = [
      locked(async () => {
        const interleaved = later(() => byFunction(1));
        await outcome(bench.app.transaction(() => interleaved().then(fails)));
      }),
      locked(async () => {
        const interleaved = later(notes);
        await outcome(bench.app.transaction(() => byFunction(2).then(interleaved).then(fails)));
      }, 'reader'),
    ];
    await Promise.allSettled(calls);
    for (const call of calls) await expect(call).rejects.toThrow('the work of code that ran beside it');
  });

  it('goes on after a failed query in a nested call', async () => {
    await locked(async () => {
      await note(1);
      await outcome(locked(() => note(1), 'other'));
      await outcome(bench.app.transaction(() => note(1)));
      await note(2);
    });
    expect(await notes()).toEqual([1, 2]);
  });
}
