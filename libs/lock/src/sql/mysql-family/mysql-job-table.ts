import { JobTable } from '../job-table.js';
import { NOW, quote } from './mysql-family.js';
import { accountOf } from './mysql-family-schema.js';

/** The statements for the job table of `sqlLock()` on MySQL and MariaDB. */
export class MysqlJobTable extends JobTable {
  protected readonly now = NOW;

  constructor(schema?: string) {
    super(schema, quote);
  }

  create(): string {
    return `CREATE TABLE IF NOT EXISTS ${this.path} ${this.definition('COLLATE ascii_bin', 'mediumtext')} ENGINE = InnoDB`;
  }

  grant(user: string): readonly string[] {
    return [`GRANT SELECT, INSERT, UPDATE, DELETE ON ${this.path} TO ${accountOf(user)}`];
  }

  /**
   * An INSERT that leaves an existing row unchanged. It uses INSERT IGNORE, so that the number of affected rows shows whether the row is
   * new. `ON DUPLICATE KEY UPDATE` would report an existing row as affected too.
   */
  protected insertUnlessPresent(columnsAndValues: string): string {
    return `INSERT IGNORE INTO ${this.path} ${columnsAndValues}`;
  }
}
