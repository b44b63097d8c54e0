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

export function connectionOfTest(runner: TestRunner): SingleConnection {
  const connection =
    connections.get(runner) ?? new SingleConnection("a test's own transaction", () => begin(runner));
  connections.set(runner, connection);
  return connection;
}

/** Not by `startTransaction()`: if the test ended during a call, its rollback would end only that savepoint. */
async function begin(runner: TestRunner): Promise<Begun> {
  const send = async (sql: string): Promise<void> => {
    if (runner.isTransactionActive) await runner.query(sql);
  };
  const savepoint = `SAVEPOINT locked_call_${(savepoints += 1)}`;
  await send(savepoint);
  // A RELEASE would also end the savepoints of code beside the call. The SELECT fails after a failed statement, as a commit does.
  return { commit: () => send('SELECT 1'), rollBack: () => send(`ROLLBACK TO ${savepoint}`) };
}
