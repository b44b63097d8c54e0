/** The two ways to begin and end a savepoint: by SQL of the library, or by the client's own nested transaction. */
import { AsyncResource } from 'node:async_hooks';
import { currentFrame, runAt } from '../../core/call-tree/frames.js';

/** An open savepoint. `release` and `rollBack` send their SQL at once, so call them only while no other statement uses the connection. */
export interface Savepoint {
  /**
   * True if the database client has begun the savepoint, as in `tx.transaction(callback)`. False if the library has sent the SAVEPOINT.
   *
   * A client's savepoint is treated as rolled back if its RELEASE fails. It must also be rolled back separately, before any savepoint
   * around it.
   */
  readonly isOfClient: boolean;
  /** Runs the work of the savepoint. */
  enter<T>(work: () => T): T;
  release(result?: unknown): Promise<unknown>;
  rollBack(error: unknown): Promise<unknown>;
  /**
   * Call this after the savepoint's work has thrown `error` and was rolled back. Returns the promise for the application. That promise
   * usually rejects with `error`, but a database client may give its nested transaction another outcome.
   */
  resultAfterFailure(error: unknown): Promise<unknown>;
}

/**
 * Begins a savepoint with the library's own SQL.
 *
 * @param staysAfterRollback - whether a rollback sends only ROLLBACK TO and no RELEASE, as TypeORM's rollback does
 */
export async function savepointBySql(
  send: (sql: string) => Promise<unknown> | undefined,
  name: string,
  staysAfterRollback = false,
): Promise<Savepoint> {
  const release = async (): Promise<unknown> => send(`RELEASE SAVEPOINT ${name}`);
  await send(`SAVEPOINT ${name}`);
  return {
    isOfClient: false,
    enter: (work) => work(),
    release,
    async rollBack() {
      await send(`ROLLBACK TO SAVEPOINT ${name}`);
      if (!staysAfterRollback) await release();
    },
    resultAfterFailure: (error) => Promise.reject(error),
  };
}

/**
 * Begins a savepoint by the client's own nested transaction, such as `tx.transaction(callback)`. The client gets a callback that only waits
 * until `release` or `rollBack` is called. So the client sends its statements only while the savepoint has the connection. If the whole
 * transaction ends first, the callback never ends, and the client sends nothing more.
 *
 * @param onEarlyEnd - called if the client ends the savepoint while the callback still waits, as when the application calls `tx.rollback()`
 */
export function savepointByClient(
  nest: (callback: () => Promise<unknown>) => PromiseLike<unknown>,
  onEarlyEnd: () => void,
): Promise<Savepoint> {
  let isEnding = false;
  return new Promise((opened, failed) => {
    const callback = (): Promise<unknown> =>
      new Promise((resolve, reject) => {
        // Saves the async context of the client's callback, so that `enter` can run the savepoint's work in it. The database client may
        // keep its transaction or a trace in that context.
        const context = new AsyncResource('Savepoint');
        let rollback: { readonly error: unknown } | undefined;
        opened({
          isOfClient: true,
          enter(work) {
            const frame = currentFrame();
            return context.runInAsyncScope(() => runAt(frame, work));
          },
          release(result) {
            isEnding = true;
            resolve(result);
            return outcome;
          },
          rollBack(error) {
            isEnding = true;
            rollback = { error };
            reject(error);
            return outcome.catch(() => undefined);
          },
          resultAfterFailure: (error) =>
            rollback !== undefined && rollback.error === error ? outcome : Promise.reject(error),
        });
      });
    const outcome = Promise.resolve(nest(callback));
    void outcome.then(undefined, failed).then(() => isEnding || onEarlyEnd());
  });
}
