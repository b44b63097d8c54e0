/** The transactions of MikroORM 7. It begins and ends those of Kysely by hand, and names savepoints by their depth. */
import type { QueryGate } from '../../contracts/data-layer.js';
import type { ClientGate } from '../../contracts/database-client.js';
import { routeKysely, type Kysely } from '../clients/kysely.js';
import { endAfter, openSavepoint } from '../clients/open-savepoint.js';

export type KyselyTx = Required<Kysely>;

/** Per handle: its `savepoint()` that sends the statement. */
const makers = new WeakMap<KyselyTx, KyselyTx['savepoint']>();

let savepoints = 0;

/** @param afresh - begins a transaction in place of a savepoint that comes after the commit */
export function routeKyselyTx(
  tx: KyselyTx,
  kysely: Kysely,
  gate: QueryGate<KyselyTx>,
  afresh: () => Promise<unknown>,
): void {
  const route = (on: KyselyTx, onGate: QueryGate<KyselyTx>): void => {
    const execute = async (): Promise<KyselyTx> => {
      const open = await openSavepoint(onGate, { tx: on, begin: nest });
      if (open === undefined) {
        const own = (await afresh()) as KyselyTx;
        return endWith(
          own,
          () => own.commit().execute(),
          () => own.rollback().execute(),
        );
      }
      route(open.tx, open.gate);
      return endWith(open.tx, open.keep, open.undo);
    };
    makers.set(on, on.savepoint);
    on.savepoint = () => ({ execute });
  };
  routeKysely(tx, kysely, gate as unknown as ClientGate<Kysely>);
  route(tx, gate);
}

/** `routeKysely` routes the new handle through the gate of its savepoint. */
async function nest(on: KyselyTx, callback: (inner: KyselyTx) => Promise<unknown>): Promise<unknown> {
  const name = `lock_nested_${(savepoints += 1)}`;
  const inner = (await (makers.get(on) ?? on.savepoint)(name).execute()) as KyselyTx;
  const { releaseSavepoint, rollbackToSavepoint } = inner;
  return endAfter(() => callback(inner), {
    keep: () => releaseSavepoint(name).execute(),
    undo: () => rollbackToSavepoint(name).execute(),
  });
}

function endWith(tx: KyselyTx, keep: () => Promise<unknown>, undo: () => Promise<unknown>): KyselyTx {
  tx.releaseSavepoint = () => ({ execute: keep });
  tx.rollbackToSavepoint = () => ({ execute: undo });
  return tx;
}
