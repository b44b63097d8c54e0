import type { Mutant } from './mutants';

/** Takes one rule out of the tree of calls. Its test runs in one setup. */
function without(
  name: string,
  edit: readonly [string, string, string],
  title: string,
  because: RegExp,
  ...more: (readonly [string, string, string])[]
): Mutant {
  return {
    name: `tree: ${name}`,
    edits: [edit, ...more].map(([file, find, replace]) => ({
      file: `libs/lock/src/${file}.ts`,
      find,
      replace,
    })),
    caughtBy: {
      file: 'test/contract/transactions/postgres/typeorm.spec.ts',
      within: 'PostgreSQL with redisLock and TypeORM',
      title,
      because,
    },
  };
}

/** Takes one rule out of `batch`. */
function batchThat(
  name: string,
  [file, find, replace]: readonly [string, string, string],
  title: string,
): Mutant {
  return {
    name: `batch: ${name}`,
    edits: [{ file: `libs/lock/src/${file}.ts`, find, replace }],
    caughtBy: {
      file: 'libs/lock/src/core/features/batches/batches.spec.ts',
      title,
      because: /expect\(received\)/,
    },
  };
}

const OTHER_ROWS = /deep equality/;

export const TREE_MUTANTS: readonly Mutant[] = [
  without(
    'lets siblings run side by side',
    ['core/call-tree/hold', 'loan.queueAt(this.turns, turnOptions);', ''],
    'siblings take turns',
    /Expected: 10/,
  ),
  without(
    'commits before the work that has begun',
    ['transactions/state/transaction', 'while (this.isOpen && !this.isSettled)', 'while (false)'],
    'the commit waits for the queries',
    /deep equality|too late/,
  ),
  without(
    'lets work write after a rollback',
    [
      'transactions/state/transaction',
      'if (this.refuses(request, mayBeLate)) throw this.refusal();',
      "if (this.refuses(request, mayBeLate) && purpose !== 'write') throw this.refusal();",
    ],
    'work after a rollback',
    OTHER_ROWS,
    // The database would refuse that write too.
    ['transactions/query-gate', 'link.readOnly(outside)', 'outside()'],
  ),
  without(
    'keeps later work in a committed transaction',
    ['transactions/state/transaction', "state === 'committed' ? 'kept' : 'undone'", "'undone'"],
    'work after the commit',
    /too late/,
  ),
  without(
    'lets savepoints share the connection',
    ['transactions/state/connection-queue', "? 'first' : level.effective", "? 'first' : 'first'"],
    'a savepoint that fails',
    /deep equality|beside it/,
  ),
  without(
    'undoes the write of interleaved work in silence',
    ['transactions/state/savepoint-stack', ' || each.harmsOthers', ''],
    'the call fails when a rollback undoes the write',
    /resolved instead of rejected/,
  ),
  without(
    'keeps the writes of a nested call that throws',
    ['transactions/state/transaction', 'hasLevel && this.isOpen ?', 'this.isOpen ?'],
    'a nested call on stock is undone',
    OTHER_ROWS,
  ),
  without(
    'releases before the application’s commit',
    [
      'core/call-tree/reentrancy',
      'request.limit === undefined || transaction.begunBy',
      'transaction.begunBy',
    ],
    'a lock lasts until the application',
    /would release the lock before the commit/,
  ),
  without(
    'leaves the transaction of a lost lease open',
    ['transactions/state/transaction', "signal.addEventListener('abort', check);", ''],
    'the next call runs after forceRelease',
    /open transaction of an earlier holder/,
  ),
  without(
    'keeps outsideLocks inside',
    [
      'core/context/outside-locks',
      'runAt(undefined, senders.getStore() ? () => senders.run(undefined, outside) : outside)',
      'work()',
    ],
    'outsideLocks leaves',
    OTHER_ROWS,
  ),
  without(
    'runs afterCommit after a rollback',
    ['core/context/after-commit', "if (outcomes.includes('undone')) return;", ''],
    'afterCommit never runs',
    /Expected number of calls: 0/,
  ),
  batchThat(
    'keeps the context of the request that loaded the library',
    ['utils/empty-async-context', 'Reflect.set(resource, key, undefined);', 'continue;'],
    'nor in that of the request that loaded the library',
  ),
  batchThat(
    'sells the items of a call that hung up',
    ['core/features/batches/batches', 'this.queue.delete(call);', ''],
    'by its signal, and keeps the position for the others',
  ),
  batchThat(
    'joins a call inside another lock',
    ['core/runtime/lock-runtime', '.some(isInside)) return false;', '.some(isInside)) return true;'],
    'no call inside another lock, which runs alone and in its context',
  ),
];
