import { JobTable } from '../job-table.js';
import { literal, NOW, POSTGRES } from './postgres.js';
import { grantRows } from './postgres-lease-table.js';
import { revokeSupabaseRoles } from './postgres-schema.js';

/**
 * How long a statement on the job table may wait for a database lock. It is short, because behind a pooler such as PgBouncer, a waiting
 * statement occupies a server connection that locked calls may need.
 */
const MAX_LOCK_WAIT_MS = 1_000;

/** The statements for the job table of `sqlLock()` on PostgreSQL. */
export class PostgresJobTable extends JobTable {
  protected readonly now = NOW;

  constructor(schema?: string) {
    super(schema, (name) => POSTGRES.quote(name));
  }

  create(): string {
    const { path } = this;
    return `DO $job$ DECLARE role_name text; BEGIN
CREATE TABLE IF NOT EXISTS ${path} ${this.definition('COLLATE "C"', 'text')};
${revokeSupabaseRoles(`TABLE ${path}`)};
END $job$`;
  }

  grant(user: string): readonly string[] {
    return grantRows(this.schema, this.path, user);
  }

  override find(): string {
    return `SELECT 1 WHERE to_regclass(${literal(this.path)}) IS NOT NULL`;
  }

  /**
   * Prefixes a statement with READ COMMITTED and a short lock timeout. All three are sent as one message, which is one transaction. So the
   * settings don't leak to other clients of a pooler such as PgBouncer.
   */
  override guard(statement: string): string {
    return `SET TRANSACTION ISOLATION LEVEL READ COMMITTED;SET LOCAL lock_timeout = ${MAX_LOCK_WAIT_MS};${statement}`;
  }

  protected insertUnlessPresent(columnsAndValues: string): string {
    return `INSERT INTO ${this.path} ${columnsAndValues} ON CONFLICT (id) DO NOTHING`;
  }
}
