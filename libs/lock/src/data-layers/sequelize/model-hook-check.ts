/**
 * Makes a call with `transaction: true` throw if a model has hooks that run after a write, unless the user accepts them. Such hooks expect
 * `options.transaction` in every transaction, but get none in that call. The library can't pass them the call's transaction: a hook that
 * begins a transaction only when it finds none would then roll back the call's transaction.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { Sequelize } from './sequelize-context.js';

const AFTER_WRITES = [
  ...['Create', 'Update', 'Destroy', 'Restore'].flatMap((write) => [`after${write}`, `afterBulk${write}`]),
  'afterUpsert',
];

/**
 * Throws if the instance or a model has a hook that runs after a write. Sequelize stores `afterSave` as `afterCreate` and `afterUpdate`.
 */
export function refuseEarlyHooks(sequelize: Sequelize): void {
  const owners = [sequelize, ...Object.values(sequelize.models)];
  if (!owners.some((owner) => AFTER_WRITES.some((name) => owner.hasHook(name)))) return;
  throw new LockConfigurationError(
    "In a call with transaction: true, Sequelize's hooks may get no options.transaction, with or without useCLS(). A hook that then acts at " +
      'once announces rows before their commit, and also rows that are rolled back. In such a hook, replace ' +
      'options.transaction.afterCommit() with afterCommit() from nestjs-distributed-lock. Other hooks need no change. ' +
      "Once you have checked yours, sequelizeTransactions({ hooks: 'accept' }) allows such calls.",
  );
}
