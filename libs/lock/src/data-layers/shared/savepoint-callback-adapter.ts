/**
 * Converts between the two forms of a savepoint. The library's `QueryGate` runs a savepoint around a callback, but some clients end a
 * savepoint with `commit()` or `rollback()`.
 */
import type { NestedTransaction, QueryGate } from '../../contracts/data-layer.js';

/** An open savepoint that is ended by calling `keep()` or `undo()`, and not by returning from a callback. */
export interface OpenSavepoint<Tx> {
  readonly tx: Tx;
  readonly gate: QueryGate<Tx>;
  /** Releases the savepoint, which keeps its writes. Rejects if the savepoint was rolled back instead. */
  readonly keep: () => Promise<unknown>;
  readonly undo: () => Promise<unknown>;
}

/**
 * Begins a savepoint that stays open until `keep()` or `undo()` is called on the result. Resolves to undefined if the enclosing transaction
 * was committed before the savepoint could begin.
 */
export function openSavepoint<Tx>(
  gate: QueryGate<Tx>,
  nested: Pick<NestedTransaction<Tx, void>, 'tx' | 'begin' | 'isManual'>,
): Promise<OpenSavepoint<Tx> | undefined> {
  return new Promise((opened, failed) => {
    const work = (tx: Tx, inner: QueryGate<Tx>): Promise<void> =>
      new Promise((resolve, reject) => {
        const keep = (): Promise<void> => (resolve(), ended);
        const undo = (): Promise<void> => {
          reject(new Error('The nested transaction was rolled back.'));
          return ended.catch(() => undefined);
        };
        opened({ tx, gate: inner, keep, undo });
      });
    const ended = gate.nested({ ...nested, work, outside: () => Promise.resolve(opened(undefined)) });
    ended.catch(failed);
  });
}

/**
 * Runs a callback, and then ends a savepoint or transaction: with `keep` if the callback has succeeded, and with `undo` if it has failed.
 */
export async function endAfter<T>(
  callback: () => Promise<T>,
  { keep, undo }: Pick<OpenSavepoint<never>, 'keep' | 'undo'>,
): Promise<T> {
  const result = await callback().catch(async (error: unknown) => {
    await undo();
    throw error;
  });
  await keep();
  return result;
}
