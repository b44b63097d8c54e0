/** Lets the library's guards check the statements of Prisma's driver, for all work that the data layer doesn't run itself. */
import { ObservedTransaction, sendObserved } from '../../transactions/layers/observed-transaction.js';
import { queryableOf, queryOn, type Pool, type Send } from './driver-statements.js';
import {
  familyOf,
  type Client,
  type Connection,
  type DriverTransaction,
  type Queryable,
} from './private-members.js';

/**
 * Returns a function that checks a statement, and then sends it on `on`.
 *
 * @param own - gives the latest transaction of the connection
 */
export function observe(root: Client, on: Queryable, own: () => ObservedTransaction | undefined): Send {
  const family = familyOf(root);
  const ask = (sql: string): Promise<unknown> => queryOn(on, sql);
  const isFromClient = (other: object): boolean => other === root;
  return (request, run) =>
    sendObserved({ statement: request.sql, family, own: own(), ask, isFromClient }, () => run(on, request));
}

/** Takes a connection from the pool, and lets the library check its statements and follow its transactions. */
export async function observedConnection(
  root: Client,
  pool: Pool,
  onBegin?: (own: ObservedTransaction) => void,
): Promise<Connection> {
  const connection = await pool.acquireConnection();
  const readsAtOnce = (): boolean => pool.hasNoCursor;
  let own: ObservedTransaction | undefined;
  const observeLevel = (level: DriverTransaction, commit: string, rollback: string): DriverTransaction => {
    const send = observe(root, level, () => own);
    // The driver hides the SQL that ends a transaction or savepoint, so the library is told what that SQL does.
    return {
      ...queryableOf(send, readsAtOnce),
      commit: () => send({ sql: commit }, () => level.commit()),
      rollback: () => send({ sql: rollback }, () => level.rollback()),
      async savepoint(name) {
        const inner = await send({ sql: `SAVEPOINT ${name}` }, () => level.savepoint(name));
        return observeLevel(inner, `RELEASE SAVEPOINT ${name}`, `ROLLBACK TO SAVEPOINT ${name}`);
      },
    };
  };
  return {
    ...queryableOf(
      observe(root, connection, () => own),
      readsAtOnce,
    ),
    release: () => connection.release(),
    destroy: (reason) => connection.destroy(reason),
    async beginTransaction(options) {
      const level = await connection.beginTransaction(options);
      const ask = (sql: string): Promise<unknown> => queryOn(level, sql);
      own = new ObservedTransaction({
        family: familyOf(root),
        isolation: options?.isolationLevel,
        ask,
        showsReads: true,
      });
      onBegin?.(own);
      return observeLevel(level, 'COMMIT', 'ROLLBACK');
    },
  };
}
