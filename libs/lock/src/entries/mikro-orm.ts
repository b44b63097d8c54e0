export { mikroOrmTransactions } from '../data-layers/mikro-orm/mikro-orm-transactions.js';
export { LockTableSchema } from '../data-layers/mikro-orm/lock-table.schema.js';
