/**
 * Makes the transactions of MikroORM 7 pass the gate. MikroORM 7 uses manual transactions of Kysely, and names savepoints by their depth.
 */
import type { QueryGate } from '../../contracts/data-layer.js';
import type { ClientGate } from '../../contracts/internal/database-client.js';
import { handleRegistry } from '../../transactions/handle-registry.js';
import { routeKysely, type Kysely } from '../kysely/client.js';
import { endAfter, openSavepoint, type OpenSavepoint } from '../shared/savepoint-callback-adapter.js';

/** Per handle: its `savepoint()` that sends the statement. */
const makers = new WeakMap<Kysely, Kysely['savepoint']>();

let savepoints = 0;

interface Savepoint {
  /** What MikroORM or the application calls it. Parallel ones may have the same name. */
  readonly name: string | undefined;
  readonly sentName: string;
  /** The response to its first ROLLBACK TO, once that is sent. */
  rollback?: Promise<unknown>;
}

/** @param afresh - begins a transaction in place of a savepoint that comes after the commit */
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

/** `routeKysely` routes the new handle through the gate of its savepoint. */
async function nest(
  on: Kysely,
  callback: (inner: Kysely) => Promise<unknown>,
  savepoint: Savepoint,
): Promise<unknown> {
  const { sentName } = savepoint;
  const inner = (await (makers.get(on) ?? on.savepoint)(sentName).execute()) as Kysely;
  const { releaseSavepoint, rollbackToSavepoint } = inner;
  const undo = (): Promise<unknown> => (savepoint.rollback = rollbackToSavepoint(sentName).execute());
  // PostgreSQL refuses the release after a caught error, and only a rollback lets the transaction go on.
  const keep = (): Promise<unknown> =>
    releaseSavepoint(sentName)
      .execute()
      .catch((error: unknown) => undo().finally(() => Promise.reject(error)));
  return endAfter(() => callback(inner), { keep, undo });
}

/** Kysely lets a handle end each savepoint around its own, too, so another name goes to the `outer` handle. */
function handleOf({ tx, keep, undo }: OpenSavepoint<Kysely>, outer: Kysely, savepoint: Savepoint): Kysely {
  const { releaseSavepoint, rollbackToSavepoint } = tx;
  // A savepoint outlives its rollback. Without a lock, the application may write in it, and end it again.
  // Under a lock, a second rollback to it does nothing.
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
      // After a deadlock or a raw ROLLBACK, only the failure of this statement keeps MikroORM from reporting a commit.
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
