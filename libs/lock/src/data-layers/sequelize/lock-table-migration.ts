/** A ready-made migration with which an application that uses Sequelize creates the lock table. */
import { unsupportedDatabase } from '../../sql/database-detection.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { lockTableIn } from '../../sql/lock-table.js';
import { createLockTable } from '../../sql/mysql-family/mysql-family-schema.js';
import { MYSQL } from '../../sql/mysql/mysql.js';
import { createFenceTable } from '../../sql/postgres/postgres-schema.js';
import { POSTGRES } from '../../sql/postgres/postgres.js';
import { isSequelize, type Sequelize } from './sequelize-context.js';

/**
 * A migration for `sequelize-cli` and Umzug. Its functions take a query interface, an instance of Sequelize, or an object with one of
 * them as its `context`.
 *
 * @publicApi
 */
export interface SequelizeMigration {
  readonly name: string;
  readonly up: (target: object) => Promise<void>;
  readonly down: (target?: object) => Promise<void>;
}

/**
 * Creates the table `distributed_lock`, unless it exists. `down` doesn't drop the table: its fencing tokens are what keeps a call that has
 * lost its lock from writing.
 *
 * @publicApi
 */
export const lockTableMigration: SequelizeMigration = {
  name: 'create-distributed-lock',
  async up(target) {
    const sequelize = sequelizeOf(target);
    await sequelize.query(statementFor(sequelize.getDialect()));
  },
  down: () => Promise.resolve(),
};

function statementFor(dialect: string): string {
  if (dialect === 'postgres') return createFenceTable(lockTableIn(POSTGRES));
  if (dialect === 'mysql' || dialect === 'mariadb') return createLockTable(lockTableIn(MYSQL));
  throw unsupportedDatabase('The migration of the lock table', `the dialect "${dialect}"`);
}

function sequelizeOf(target: unknown): Sequelize {
  if (isSequelize(target)) return target;
  const { sequelize, context } = (target ?? {}) as {
    readonly sequelize?: unknown;
    readonly context?: unknown;
  };
  if ((sequelize ?? context) !== undefined) return sequelizeOf(sequelize ?? context);
  throw new LockConfigurationError(
    'lockTableMigration.up() needs a query interface or an instance of Sequelize. With Umzug, set one as its context.',
  );
}
