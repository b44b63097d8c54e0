/**
 * Makes a call with `transaction: true` throw if a Sequelize model has a hook that runs after a write, such as `afterCreate`. The option
 * `hooks: 'accept'` switches this check off.
 *
 * Such a hook may rely on `options.transaction`. That option is missing if the library, and not the application, has put the write into the
 * locked call's transaction. The library can't safely fill the option in: a hook might roll back the transaction that it is given, and so
 * undo the whole locked call.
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
