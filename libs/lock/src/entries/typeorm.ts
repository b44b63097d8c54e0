export {
  CreateDistributedLock1767225600000,
  FinishDistributedLockUpgrade1798156800001,
  InstallDistributedLock1798156800000,
} from '../data-layers/typeorm/table/migrations.js';
export { lockedRow, withLockedRows } from '../data-layers/typeorm/rows/locked-row.js';
export type { RowId } from '../data-layers/typeorm/rows/locked-row.js';
export { typeormLock } from '../data-layers/typeorm/lock/typeorm-lock.js';
export type {
  MappedResources,
  TypeormLockOptions,
  TypeormLockSettings,
} from '../data-layers/typeorm/lock/typeorm-lock.js';
export { typeormTransactions } from '../data-layers/typeorm/typeorm-transactions.factory.js';
export type { TypeormTransactionsOptions } from '../data-layers/typeorm/typeorm-transactions.factory.js';

export * from '../deprecated/typeorm/index.js';
