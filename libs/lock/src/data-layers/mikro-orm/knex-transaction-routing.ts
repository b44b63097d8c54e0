/** Makes the transactions of MikroORM 6 pass the gate. MikroORM 6 uses manual transactions of Knex, and awaits their `executionPromise`. */
import type { QueryGate } from '../../contracts/data-layer.js';
import type { ClientGate } from '../../contracts/internal/database-client.js';
import { nativeMethodsOf, routeKnex, type Knex } from '../knex/client.js';
import { endAfter, openSavepoint, type OpenSavepoint } from '../shared/savepoint-callback-adapter.js';

export interface KnexTx extends Knex {
  executionPromise: Promise<unknown>;
}

/** @param afresh - begins a transaction in place of a savepoint that comes after the commit */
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
      // MikroORM passes none, but the application and Knex's `batchInsert()` do.
      if (typeof work === 'function') return withCallback(work, ...more);
      const open = await openSavepoint(onGate, { tx: on, begin: nest });
      if (open === undefined) return afresh();
      route(open.tx, open.gate);
      return handleOf(open);
    };
  };
  route(tx, gate);
  // Knex takes no more statements once it has requested its COMMIT, so that one can't wait at the gate.
  const { query } = tx.client;
  // Knex's `rollback()` doesn't reject, so only its statement shows a timeout.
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
  // After the gate has rejected a commit, only the rollback releases the connection.
  const commit = (): Promise<unknown> =>
    end('commit', keep).catch((error: unknown) => end('rollback', undo).finally(() => Promise.reject(error)));
  endWith(tx, commit, (error) => end('rollback', () => undo(error)));
}

/**
 * MikroORM also commits a savepoint that the application has rolled back. Knex then rejects only if `rollback()` got an error.
 *
 * Under a lock, a second rollback to that savepoint does nothing.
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

/** Knex's own two ends. Its `commit()` doesn't reject. */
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
