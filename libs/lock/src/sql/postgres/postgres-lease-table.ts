/** The statements for the lease table of `sqlLock()` on PostgreSQL. */
import { NOW, POSTGRES } from './postgres.js';
import { revokeSupabaseRoles } from './postgres-schema.js';
import { LEASE_TABLE, LeaseTable, listOf, type RowTake } from '../lease-table.js';
import { MAX_TABLE_WAIT_SECONDS, overwritingNotices } from '../notice-rows.js';

/**
 * A query for the schema in which the lease table belongs: the one where the search path finds the table, or else the one where it would be
 * created.
 */
export const FIND_POSTGRES_SCHEMA = `SELECT coalesce((SELECT nspname FROM pg_namespace n JOIN pg_class c ON c.relnamespace = n.oid
  WHERE c.oid = to_regclass('${LEASE_TABLE}')), current_schema()) AS home`;

/** Lets a user read and change the rows of a table. */
export function grantRows(schema: string | undefined, path: string, user: string): readonly string[] {
  const role = POSTGRES.quote(user);
  return [
    ...(schema === undefined ? [] : [`GRANT USAGE ON SCHEMA ${POSTGRES.quote(schema)} TO ${role}`]),
    `GRANT SELECT, INSERT, UPDATE, DELETE ON ${path} TO ${role}`,
  ];
}

export class PostgresLeaseTable extends LeaseTable {
  protected readonly now = NOW;
  protected readonly unlessPresent: string = 'ON CONFLICT (id) DO NOTHING';
  protected readonly overwritingNotices: string = overwritingNotices('postgres');

  constructor(schema?: string) {
    super(schema, (name) => POSTGRES.quote(name));
  }

  create(): string {
    const { path } = this;
    return `DO $lease$ DECLARE role_name text; BEGIN
CREATE TABLE IF NOT EXISTS ${path} ${this.definition('COLLATE "C"')} WITH (fillfactor = 70);
${revokeSupabaseRoles(`TABLE ${path}`)};
END $lease$`;
  }

  grant(user: string): readonly string[] {
    return grantRows(this.schema, this.path, user);
  }

  take(takes: readonly RowTake[]): string {
    return `INSERT INTO ${this.path} AS l ${this.newRows(takes, NOW)} ON CONFLICT (id) DO UPDATE
      SET token = CASE l.owner WHEN excluded.owner THEN l.token ELSE greatest(${this.tokenAfter('l.token')}, excluded.token) END,
        owner = excluded.owner, taken_at = excluded.taken_at, expires_at = greatest(l.expires_at, excluded.expires_at), next_until = 0
      WHERE l.owner = excluded.owner
        OR l.expires_at <= excluded.taken_at AND (l.next_until <= excluded.taken_at OR l.next_owner = excluded.owner)
      RETURNING id, token`;
  }

  /**
   * Prefixes a statement with READ COMMITTED and a short lock timeout. This is for statements on notices, the rows in which processes
   * report their stuck or lost locks. Under a stricter isolation level, they could make a statement that takes or renews a lock fail with a
   * serialization error.
   */
  protected override guardNotices(statement: string): string {
    return `SET TRANSACTION ISOLATION LEVEL READ COMMITTED;SET LOCAL lock_timeout = '${MAX_TABLE_WAIT_SECONDS}s';${statement}`;
  }

  protected change(ids: readonly string[], condition: string, assignments?: string): string {
    const { path } = this;
    const rows = `id IN (${listOf(ids)}) AND ${condition}`;
    // The subquery locks several rows in the order of their ids. Otherwise the query plan would decide the order, and two statements could
    // deadlock.
    const inOrder =
      ids.length > 1 ? ` AND id IN (SELECT id FROM ${path} WHERE ${rows} ORDER BY id FOR UPDATE)` : '';
    const action = assignments === undefined ? `DELETE FROM ${path}` : `UPDATE ${path} SET ${assignments}`;
    return `${action} WHERE ${rows}${inOrder}`;
  }
}
