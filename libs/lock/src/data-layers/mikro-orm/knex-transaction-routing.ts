/**
 * Wraps the Knex transactions that MikroORM 6 begins, so that the library can delay or reject their queries, savepoints and commits (see
 * `QueryGate`). MikroORM 6 begins them without a callback, and awaits their `executionPromise` to learn how they ended.
 */
import type { QueryGate } from '../../contracts/data-layer.js';
import type { ClientGate } from '../../contracts/internal/database-client.js';
import { nativeMethodsOf, routeKnex, type Knex } from '../knex/client.js';
import { endAfter, openSavepoint, type OpenSavepoint } from '../shared/savepoint-callback-adapter.js';

export interface KnexTx extends Knex {
  executionPromise: Promise<unknown>;
}

/**
 * Wraps a Knex transaction that MikroORM 6 has begun, so that the library can delay or reject its queries, savepoints and commit.
 *
 * @param afresh - begins a new transaction. It is called if code requests a savepoint after `tx` has been committed.
 */
export function routeKnexTx(
  tx: KnexTx,
  knex: Knex,
  gate: QueryGate<Knex>,
  afresh: () => Promise<unknown>,
): void {
  const { keep, undo } = endsOf(tx);
  const route = (on: Knex, onGate: QueryGate<Knex>): void => {
    const withCallback = routeKnex(on, knex, onGate).context.transaction;
    on.context.transaction = async (work, ...more) => {
      // A savepoint with a callback comes from the application or from Knex's `batchInsert()`, and the general wrapper for Knex handles it.
      // The code below is for MikroORM's own savepoints, which have no callback.
      if (typeof work === 'function') return withCallback(work, ...more);
      const open = await openSavepoint(onGate, { tx: on, begin: nest });
      if (open === undefined) return afresh();
      route(open.tx, open.gate);
      return handleOf(open);
    };
  };
  route(tx, gate);
  // Below, `commit()` and `rollback()` are made to wait for the transaction's queued queries before Knex's own method is called. Delaying
  // only the COMMIT statement would be too late: once Knex's `commit()` has been called, Knex rejects the queries that are still waiting.
  const { query } = tx.client;
  // Sends the ROLLBACK, and discards the connection if it times out. That is detected on the statement, because Knex's `rollback()` never
  // rejects.
  const sendRollback: typeof query = (...args) => {
    const send = (): Promise<unknown> => nativeMethodsOf(tx).query(...args);
    return (gate as ClientGate<Knex>).rollBackOrDiscard?.(send) ?? send();
  };
  const end = (word: string, native: () => Promise<unknown>): Promise<unknown> => {
    const send = (): Promise<unknown> => {
      tx.client.query = word === 'commit' ? nativeMethodsOf(tx).query : sendRollback;
      const ending = native();
      tx.client.query = query;
      return ending;
    };
    return gate.query(word, send, send);
  };
  // A rejected commit is followed by a rollback, because only that releases the connection to the pool.
  const commit = (): Promise<unknown> =>
    end('commit', keep).catch((error: unknown) => end('rollback', undo).finally(() => Promise.reject(error)));
  endWith(tx, commit, (error) => end('rollback', () => undo(error)));
}

/**
 * Returns the `tx` of a savepoint, with a `commit()` and a `rollback()` that end the savepoint through the library.
 *
 * MikroORM may still call `commit()` after a `rollback()`, so `rollback()` replaces both methods again:
 * - A later `commit()` rejects only if `rollback()` was given an error, as in plain Knex.
 * - A second `rollback()` does nothing, if the transaction is under a lock.
 */
function handleOf({ tx, keep, undo }: OpenSavepoint<Knex>): KnexTx {
  return endWith(tx, keep, (error) => {
    endWith(
      tx,
      () => undo().then(() => (error === undefined ? undefined : Promise.reject(error as Error))),
      undo,
    );
    return undo();
  });
}

async function nest(on: Knex, callback: (inner: Knex) => Promise<unknown>): Promise<unknown> {
  const inner = (await nativeMethodsOf(on).transaction()) as KnexTx;
  return endAfter(() => callback(inner), endsOf(inner));
}

/**
 * Returns functions that commit and roll back with Knex's original methods. `keep` also awaits `executionPromise`, because Knex's
 * `commit()` never rejects.
 */
function endsOf({
  commit,
  rollback,
  executionPromise,
}: KnexTx): Record<'keep' | 'undo', (error?: unknown) => Promise<unknown>> {
  return { keep: () => commit(undefined).then(() => executionPromise), undo: rollback };
}

function endWith(tx: KnexTx, keep: () => Promise<unknown>, undo: Knex['rollback']): KnexTx {
  tx.commit = () => (tx.executionPromise = keep()).catch(() => undefined);
  tx.rollback = undo;
  return tx;
}
