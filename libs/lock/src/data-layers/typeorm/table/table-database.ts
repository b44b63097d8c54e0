import type { DataSource } from 'typeorm';
import type { StatementResult, Statements } from '../../../sql/statement-script.js';
import type { Dialect } from '../../../sql/dialect.js';

/** The database in which the lock table is checked or installed, with ways to run SQL there. `LockDatabase` implements this. */
export interface TableDatabase {
  readonly dataSource: DataSource;
  readonly dialect: Dialect;
  readonly strategy: string;
  /** Resolves to the dialect of the server. */
  identify(): Promise<Dialect>;
  /** Runs statements on a connection of their own. */
  run(statements: Statements): Promise<readonly StatementResult[]>;
  /** Like {@link run}, but also works while the pool is full. `limit` is the time to reach the database, in milliseconds. */
  runOnPoolOrSpare(statements: Statements, limit: number): Promise<readonly StatementResult[]>;
}
