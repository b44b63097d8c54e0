/**
 * A test may begin a transaction, send all queries through its runner, and roll it back at the end. A transactional call then gets a
 * savepoint on that runner, and its queries go to that connection.
 *
 * The call still begins its own transaction, which stays empty. If it joined the test's, its `afterCommit()` would never run, its
 * nested locks would last to the end of the test, and a lost lock would roll back the test's rows.
 */
import type { TestRunner } from '../../contracts/lock-transactions.js';
import { type Begun, SingleConnection } from './single-connection.js';

const connections = new WeakMap<TestRunner, SingleConnection>();

let savepoints = 0;

export function connectionOfTest(runner: TestRunner, isPostgres: boolean): SingleConnection {
  const connection =
    connections.get(runner) ??
    new SingleConnection("a test's own transaction", () => begin(runner, isPostgres));
  connections.set(runner, connection);
  return connection;
}

/** Not by `startTransaction()`: if the test ended during a call, its rollback would end only that savepoint. */
async function begin(runner: TestRunner, isPostgres: boolean): Promise<Begun> {
  const send = async (sql: string): Promise<unknown> => (runner.isTransactionActive ? runner.query(sql) : []);
  const savepoint = `SAVEPOINT locked_call_${(savepoints += 1)}`;
  await send(savepoint);
  return {
    // A RELEASE would also end the savepoints of code beside the call. But nothing else ends a `SET TRANSACTION READ ONLY`.
    async commit(): Promise<void> {
      if (!isPostgres) return;
      // This also fails after a failed statement, as a commit does.
      const readOnly = (await send(
        "SELECT 1 WHERE current_setting('transaction_read_only') = 'on'",
      )) as readonly unknown[];
      if (readOnly.length > 0) await send(`RELEASE ${savepoint}`);
    },
    async rollBack(): Promise<void> {
      await send(`ROLLBACK TO ${savepoint}`);
    },
  };
}
