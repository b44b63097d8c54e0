export { sequelizeTransactions } from '../data-layers/sequelize/sequelize-transactions.js';
export {
  lockTableMigration,
  type SequelizeMigration,
} from '../data-layers/sequelize/lock-table-migration.js';
