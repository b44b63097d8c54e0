import type { DataSource } from 'typeorm';
import type { StatementResult, Statements } from '../../../sql/script.js';
import type { Dialect } from '../../../sql/dialect.js';

/** What the care of the lock table needs of its database. */
export interface TableDatabase {
  readonly dataSource: DataSource;
  readonly dialect: Dialect;
  readonly strategy: string;
  /** Resolves to the dialect of the server. */
  identify(): Promise<Dialect>;
  /** Runs statements on a connection of their own. */
  run(statements: Statements): Promise<readonly StatementResult[]>;
  /** The same while the pool is full. `limit`: milliseconds to reach the database. */
  ask(statements: Statements, limit: number): Promise<readonly StatementResult[]>;
}
