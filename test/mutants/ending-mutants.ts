import type { Mutant } from './mutants';

/** Breaks the ending that all ORMs share. Its test must fail with each of them. */
function endingThat(
  name: string,
  [file, find, replace]: readonly [string, string, string],
  [within, title]: readonly [database: string, title: string],
): Mutant {
  return {
    name: `ending: ${name}`,
    edits: [{ file: `libs/lock/src/${file}.ts`, find, replace }],
    caughtBy: {
      file: `test/contract/transactions/${within === 'MariaDB' ? 'mariadb.guard.spec.ts' : 'postgres/'}`,
      within,
      title,
      because: /deep equality|number of calls/,
      isOfEveryOrm: true,
    },
  };
}

export const ENDING_MUTANTS: readonly Mutant[] = [
  endingThat(
    'goes on after the server has rolled back',
    ['transactions/state/transaction-ending', 'transaction.fail(loss);', 'this.loss = undefined;'],
    ['MariaDB', 'stores no credit after a caught lock timeout'],
  ),
  endingThat(
    'does not ask the database after a failed statement',
    [
      'transactions/state/transaction-ending',
      'await transaction.link.checkOpen?.()?.catch(',
      'await Promise.resolve().catch(',
    ],
    ['MariaDB', 'stores no write after a procedure that has rolled back'],
  ),
  endingThat(
    'takes an unanswered COMMIT for a refused one',
    [
      'transactions/state/transaction-ending',
      "if (rollbackExtentOf(error, lockedFamily) !== 'unknown') return error;",
      'return error;',
    ],
    ['MariaDB', 'does not say "rolled back" when the answer to its COMMIT is lost'],
  ),
  endingThat(
    'says "rolled back" of what is stored',
    ['transactions/state/transaction-ending', 'this.mayBeStored ||= seen.mayBeStored === true;', ''],
    ['MariaDB', 'stores no write after a procedure that has rolled back'],
  ),
  endingThat(
    'advises a retry after a caught duplicate key',
    [
      'transactions/state/statement-failures',
      'return { ...loss, remedy: CAUGHT_ERROR_ADVICE };',
      'return loss;',
    ],
    ['PostgreSQL', 'follows rule 4 when a method catches a duplicate key and returns'],
  ),
];
