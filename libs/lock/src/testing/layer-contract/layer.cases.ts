/** The test cases of `describeDataLayer`, in groups by what a layer supports. */
import { outsideLocks } from '../../core/context/outside-locks.js';
import { afterCommit } from '../../core/context/after-commit.js';
import {
  outcomeOf,
  eventually,
  gate,
  pause,
  promise,
  promiseEqual,
} from '../strategy-contract/assertions.js';
import { CASE_TIMEOUT_MS, type TransactionBench } from './transaction-bench.js';

/**
 * Test cases of `describeDataLayer`, by their titles. A case that can't run on this database or strategy resolves to the reason, and is
 * reported as not run.
 */
export type LayerCases = Readonly<Record<string, (bench: TransactionBench) => Promise<string | void>>>;

const FAILURE = new Error('The case makes this work fail.');

/** Returns a function that inserts a row with this id into the test table, and then throws. */
function failAfter(bench: TransactionBench, id: number): () => Promise<never> {
  return () => bench.write(id).then(() => Promise.reject(FAILURE));
}

function errorOf(call: Promise<unknown>): Promise<unknown> {
  return call.then(
    () => undefined,
    (error: unknown) => error,
  );
}

export const EVERY_LAYER_CASES: LayerCases = {
  async 'commits the queries of a method, and returns its result'(bench) {
    promiseEqual(
      'transaction() resolves to the result',
      await bench.locked(() => bench.write(1).then(() => 'sold')),
      'sold',
    );
    promiseEqual('the write is stored', await bench.stored(), [1]);
  },

  async 'rolls back a method that throws, and rejects with its error'(bench) {
    promise(
      'transaction() rejects with the same error',
      (await errorOf(bench.locked(failAfter(bench, 1)))) === FAILURE,
    );
    promiseEqual('enter() makes the write join, and transaction() rolls it back', await bench.stored(), []);
  },

  async 'shows its writes to the method, and not to outsideLocks()'(bench) {
    await bench.locked(async () => {
      await bench.write(1);
      await pause(1);
      promiseEqual('queries after a timer still join', await bench.read(), [1]);
      promiseEqual('leave() takes queries out of the transaction', await bench.stored(), []);
      promiseEqual('the method is inside again after leave()', await bench.read(), [1]);
    });
  },

  async 'commits before the release'(bench) {
    let seen: readonly number[] | undefined;
    bench.beforeRelease = async () => (seen = await bench.stored());
    await bench.locked(() => bench.write(1));
    // Waits for the release, because a strategy may release the lock in the background after the call has returned.
    await eventually('the lock is released', CASE_TIMEOUT_MS, () => seen !== undefined);
    promiseEqual('transaction() resolves only after its COMMIT', seen, [1]);
  },

  async 'lets each holder read what the last one has written'(bench) {
    const add = (): Promise<unknown> => bench.locked(async () => bench.write((await bench.read()).length));
    await Promise.all(Array.from({ length: 20 }, add));
    promiseEqual('all 20 calls have counted', (await bench.stored()).length, 20);
  },

  async 'keeps the transactions of two keys apart'(bench) {
    const [written, mayFail] = [gate(), gate()];
    const failing = errorOf(
      bench.locked(async () => {
        await bench.write(1).finally(written.open);
        await mayFail.passed;
        throw FAILURE;
      }),
    );
    await Promise.race([written.passed, failing]);
    await bench.locked(() => bench.write(2), `${bench.key}:other`).finally(mayFail.open);
    await failing;
    promiseEqual('each transaction has a connection of its own', await bench.stored(), [2]);
  },

  async 'refuses a holder that a later one has overtaken'(bench) {
    if (!bench.isFenced) return 'A lock that is the transaction needs no fence.';
    await bench.locked(() => bench.write(1));
    await bench.overtake();
    promiseEqual(
      'query() returns the rows of the fence',
      await outcomeOf(bench.locked(() => bench.write(2))),
      'LOCK_STALE',
    );
    promiseEqual('the old holder writes nothing', await bench.stored(), [1]);
  },

  async 'stores nothing of a holder that loses its lock'(bench) {
    const call = bench.locked(() => bench.write(1).then(() => bench.loseLock()));
    promiseEqual('the call fails', await outcomeOf(call), 'LOCK_LOST');
    promiseEqual('its write is rolled back', await bench.stored(), []);
  },

  async 'fences a key that looks like SQL or a parameter'(bench) {
    await bench.locked(() => bench.write(1), `${bench.key}:it's "?" $1 :name \\ %s`);
    promiseEqual('query() sends its text as it is', await bench.stored(), [1]);
  },

  async 'undoes a nested call that throws, and keeps the rest'(bench) {
    await bench.locked(async () => {
      await bench.write(1);
      await errorOf(bench.locked(failAfter(bench, 2), `${bench.key}:inner`));
      await bench.locked(() => bench.write(3));
    });
    promiseEqual('a nested call is a savepoint of the same transaction', await bench.stored(), [1, 3]);
  },

  async 'fails a call whose transaction the database has ended'(bench) {
    const outcome = await outcomeOf(bench.locked(() => bench.write(1).then(() => errorOf(bench.write(1)))));
    // The method has caught a duplicate key error. PostgreSQL then aborts the transaction, but MySQL and MariaDB go on. So either outcome
    // is right, as long as the stored rows match it.
    promiseEqual(
      'the write is stored only if the call resolves',
      await bench.stored(),
      outcome === 'granted' ? [1] : [],
    );
  },

  async 'rejects a call whose COMMIT fails'(bench) {
    if (!bench.isPostgres) return 'Only PostgreSQL has constraints that the commit checks.';
    const call = bench.locked(async () => {
      await bench.query(`CREATE TABLE ${bench.table}_late (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)`);
      await bench.query(`INSERT INTO ${bench.table}_late VALUES (1), (1)`);
    });
    promise(
      'transaction() awaits its COMMIT, and rejects with that error',
      (await errorOf(call)) !== undefined,
    );
  },

  async 'begins with READ COMMITTED'(bench) {
    await bench.locked(async () => {
      await bench.read();
      await outsideLocks(() => bench.write(1));
      promiseEqual('transaction() follows isReadCommitted', await bench.read(), [1]);
    });
  },

  async 'runs afterCommit() outside the transaction'(bench) {
    const ran = gate<unknown>();
    await bench.locked(() => afterCommit(() => errorOf(bench.write(1)).then(ran.open)));
    promiseEqual('its query succeeds', String(await ran.passed), 'undefined');
    promiseEqual('its write is stored', await bench.stored(), [1]);
  },

  async 'gives the connection back, after a commit and after a rollback'(bench) {
    // The loop makes more calls than a usual pool has connections, so a leaked connection makes the test hang.
    for (let id = 0; id < 50; id += 1) {
      await bench.locked(() => bench.write(id));
      promise('the call has run', (await errorOf(bench.locked(failAfter(bench, -1)))) === FAILURE);
    }
  },
};

export const ROUTED_LAYER_CASES: LayerCases = {
  async 'commits the queries that a method does not await'(bench) {
    await bench.locked(() => void errorOf(bench.write(1).then(() => bench.write(2))));
    promiseEqual('the commit waits for queries at the gate', await bench.stored(), [1, 2]);
  },

  async 'runs work after the commit outside the transaction'(bench) {
    const later = gate();
    const [late] = await bench.locked(() => [later.passed.then(() => bench.write(1))]);
    // `late` is a write that the committed call above has left behind. It is sent while the call `next` runs, and `next` then rolls back.
    // Most pools give both calls the same connection. So if `late` wrongly used its old connection, the rollback would undo the write.
    const next = (): Promise<never> => (later.open(), late.then(() => Promise.reject(FAILURE)));
    await errorOf(bench.locked(next));
    promiseEqual(
      'outside() sends it through the pool, and not on the old connection',
      await bench.stored(),
      [1],
    );
  },

  async 'refuses a write after the rollback, and answers a read'(bench) {
    const later = gate();
    let late: Promise<unknown> | undefined;
    const method = (): Promise<never> => {
      late = later.passed.then(async () => [
        await bench.read(),
        (await errorOf(bench.write(2))) !== undefined,
      ]);
      return failAfter(bench, 1)();
    };
    await errorOf(bench.locked(method));
    later.open();
    promiseEqual('the read works, and the write rejects', await late, [[], true]);
    promiseEqual('nothing is stored', await bench.stored(), []);
  },

  async 'keeps the writes beside a nested call that fails'(bench) {
    await bench.locked(async () => {
      const written = gate();
      const failing = bench.locked(async () => {
        await bench.write(1).finally(written.open);
        await pause(1);
        throw FAILURE;
      }, `${bench.key}:inner`);
      await Promise.all([errorOf(failing), written.passed.then(() => bench.write(2))]);
    });
    promiseEqual('other queries wait for the savepoint', await bench.stored(), [2]);
  },

  async 'refuses a COMMIT from inside the method'(bench) {
    await errorOf(
      bench.locked(() =>
        bench
          .write(1)
          .then(() => errorOf(bench.query('COMMIT')))
          .then(failAfter(bench, 2)),
      ),
    );
    promiseEqual('nothing is stored', await bench.stored(), []);
  },
};

export const WATCHING_LAYER_CASES: LayerCases = {
  async "keeps a lock until the application's transaction ends"(bench) {
    await bench.inApplicationTransaction(async () => {
      await bench.locked(() => bench.write(1), bench.key, { transaction: false });
      promise('the lock outlasts its call', await bench.isHeld());
      promiseEqual('a second call reuses it', await bench.locked(() => bench.read()), [1]);
    });
    await outsideLocks(() => bench.locked(() => bench.write(2)));
    promiseEqual('the next holder gets it', await bench.stored(), [1, 2]);
  },

  async "rolls a call back with the application's transaction"(bench) {
    await errorOf(
      bench.inApplicationTransaction(() =>
        bench.locked(() => bench.write(1)).then(() => Promise.reject(FAILURE)),
      ),
    );
    await bench.locked(() => bench.write(2));
    promiseEqual('the call has joined, and its lock is free', await bench.stored(), [2]);
  },

  async 'makes a transaction inside a call a savepoint'(bench) {
    const nested = async (): Promise<void> => {
      await bench.inApplicationTransaction(() => bench.write(1));
      await errorOf(
        bench.inApplicationTransaction(() =>
          bench
            .write(2)
            .then(() => bench.inApplicationTransaction(() => bench.write(3)))
            .then(failAfter(bench, 4)),
        ),
      );
    };
    await errorOf(bench.locked(() => nested().then(failAfter(bench, 5))));
    promiseEqual('it is undone with the call', await bench.stored(), []);
    await bench.locked(nested);
    promiseEqual('its rollback undoes its own work', await bench.stored(), [1]);
  },
};
