/**
 * Makes the queries, savepoints and commits of MikroORM 7 pass the transaction's `QueryGate`, which decides when and whether they run.
 * MikroORM 7 uses Kysely's `startTransaction()`, and names savepoints by their depth.
 */
import type { QueryGate } from '../../contracts/data-layer.js';
import type { ClientGate } from '../../contracts/internal/database-client.js';
import { handleRegistry } from '../../transactions/handle-registry.js';
import { routeKysely, type Kysely } from '../kysely/client.js';
import { endAfter, openSavepoint, type OpenSavepoint } from '../shared/savepoint-callback-adapter.js';

/** For each `tx`, the `savepoint()` method that really sends the statement. It is saved here before this file replaces it. */
const makers = new WeakMap<Kysely, Kysely['savepoint']>();

let savepoints = 0;

interface Savepoint {
  /**
   * The name that MikroORM or the application has given the savepoint. Parallel savepoints may have the same name, so the database gets the
   * unique `sentName`.
   */
  readonly name: string | undefined;
  readonly sentName: string;
  /** The response to the first ROLLBACK TO SAVEPOINT for this savepoint, once that has been sent. */
  rollback?: Promise<unknown>;
}

/**
 * Wraps a Kysely transaction that MikroORM 7 has begun, so that the library can delay or reject its queries, savepoints and commit.
 *
 * @param afresh - begins a new transaction. It is called if code requests a savepoint after `tx` has been committed.
 */
export function routeKyselyTx(
  tx: Kysely,
  kysely: Kysely,
  gate: QueryGate<Kysely>,
  afresh: () => Promise<unknown>,
): void {
  const route = (on: Kysely, onGate: QueryGate<Kysely>): void => {
    const execute = async (name?: string): Promise<Kysely> => {
      const savepoint: Savepoint = { name, sentName: `lock_nested_${(savepoints += 1)}` };
      const open = await openSavepoint(onGate, {
        tx: on,
        begin: (newest, callback) => nest(newest, callback, savepoint),
      });
      if (open === undefined) {
        const own = (await afresh()) as Kysely;
        return endWith(
          own,
          () => own.commit().execute(),
          () => own.rollback().execute(),
        );
      }
      route(open.tx, open.gate);
      return handleOf(open, on, savepoint);
    };
    makers.set(on, on.savepoint);
    on.savepoint = (name) => ({ execute: () => execute(name) });
  };
  routeKysely(tx, kysely, gate as ClientGate<Kysely>);
  route(tx, gate);
}

/**
 * Runs a callback in a savepoint of Kysely. The savepoint's new `tx` needs no wrapping here, because `routeKysely` already intercepts its
 * queries.
 */
async function nest(
  on: Kysely,
  callback: (inner: Kysely) => Promise<unknown>,
  savepoint: Savepoint,
): Promise<unknown> {
  const { sentName } = savepoint;
  const inner = (await (makers.get(on) ?? on.savepoint)(sentName).execute()) as Kysely;
  const { releaseSavepoint, rollbackToSavepoint } = inner;
  const undo = (): Promise<unknown> => (savepoint.rollback = rollbackToSavepoint(sentName).execute());
  // If the release fails, the savepoint is rolled back. PostgreSQL rejects the release after a caught query error, and only a rollback lets
  // the transaction go on.
  const keep = (): Promise<unknown> =>
    releaseSavepoint(sentName)
      .execute()
      .catch((error: unknown) => undo().finally(() => Promise.reject(error)));
  return endAfter(() => callback(inner), { keep, undo });
}

/**
 * Returns the `tx` of a savepoint, with a `releaseSavepoint(name)` and a `rollbackToSavepoint(name)` that end the savepoint through the
 * library.
 *
 * If `name` belongs to an enclosing savepoint, both methods first end this savepoint. They then pass the command on to `outer`, the `tx` in
 * which this savepoint was made.
 */
function handleOf({ tx, keep, undo }: OpenSavepoint<Kysely>, outer: Kysely, savepoint: Savepoint): Kysely {
  const { releaseSavepoint, rollbackToSavepoint } = tx;
  // In SQL, a savepoint still exists after a rollback to it, so the application may still release it, or roll back to it again. Outside a
  // lock, Kysely sends such a later command as usual. Under a lock, a second rollback does nothing.
  let isRolledBack = false;
  const isLeftToKysely = (): boolean =>
    isRolledBack && handleRegistry.get(tx)?.transaction.isUnderLock === false;
  return endWith(
    tx,
    async (name) => {
      await (isLeftToKysely() ? releaseSavepoint(savepoint.sentName).execute() : keep());
      if (name !== savepoint.name) await outer.releaseSavepoint(name).execute();
    },
    async (name) => {
      await (isLeftToKysely() ? rollbackToSavepoint(savepoint.sentName).execute() : undo());
      isRolledBack = true;
      // Outside a lock, the application must learn if ROLLBACK TO SAVEPOINT fails, as it does once a deadlock or a raw ROLLBACK has ended
      // the whole transaction. Without that error, MikroORM would go on and report a successful commit. So this awaits the statement's
      // response, and first sends the statement if nothing has sent it yet.
      if (isLeftToKysely()) await (savepoint.rollback ??= rollbackToSavepoint(savepoint.sentName).execute());
      if (name !== savepoint.name) await outer.rollbackToSavepoint(name).execute();
    },
  );
}

type End = (name?: string) => Promise<unknown>;

function endWith(tx: Kysely, keep: End, undo: End): Kysely {
  tx.releaseSavepoint = (name) => ({ execute: () => keep(name) });
  tx.rollbackToSavepoint = (name) => ({ execute: () => undo(name) });
  return tx;
}
