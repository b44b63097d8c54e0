/**
 * Detects queries that would run without their tenant. Some Prisma extensions for row-level security set the tenant only outside a
 * transaction. They therefore set no tenant in a call with `transaction: true`.
 *
 * In a transaction that such a call has begun on PostgreSQL, the library rejects a query if all of this is true:
 * 1. The application has no `onBegin` callback, which could set the tenant.
 * 2. An extension has read the query's `__internalParams`, which reveal that the query is in a transaction.
 * 3. No earlier statement has changed a database setting, in the query's savepoint or in an enclosing savepoint or transaction.
 * 4. Some table has row-level security. The library remembers the answer for each client.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { settingsOf } from '../../sql/postgres/local-settings.js';
import { rowsOf } from '../../sql/response-rows.js';
import { internalFrame } from '../../transactions/state/internal-statement-context.js';
import type { LayerLink } from '../../transactions/layers/layer-link.js';
import type { Level } from '../../transactions/state/transaction-level.js';
import { rawQueryOf, withQueryCallbacks, type Client, type Request } from './private-members.js';

export class TenantWatch {
  /** Whether any table has row-level security. Undefined until the database has been asked, and has responded. */
  private isSecured: boolean | undefined;
  private readonly levelsWithSetting = new WeakSet<Level>();

  /**
   * Detects whether a Prisma extension reads a request's `__internalParams`. An extension does that to see whether the request is in a
   * transaction, and may then skip setting the tenant.
   *
   * Returns the client and the request to send in place of the given ones. Once the extensions have run, `internals.wereRead` of that
   * request has the answer.
   */
  observe(link: LayerLink, self: Client, request: Request): readonly [Client, Request] {
    if (!this.watches(link)) return [self, request];
    const internals = { wereRead: false };
    const get = (call: object, name: string | symbol): unknown => {
      internals.wereRead ||= name === '__internalParams';
      return Reflect.get(call, name);
    };
    const observed = withQueryCallbacks(self, (callbacks) =>
      callbacks.map((callback) => (call) => callback(new Proxy<typeof call>(call, { get }))),
    );
    return [observed, observed === self ? request : { ...request, internals }];
  }

  /**
   * Rejects a query that would run without its tenant, because a Prisma extension for row-level security seems to have skipped setting the
   * tenant. Call this after the extensions have run, when the request has the connection. If it returns a promise, await that before
   * sending the request.
   */
  check(link: LayerLink, request: Request): Promise<void> | undefined {
    // The code below records which statements change a PostgreSQL setting, as a sign that the tenant was set. The library's own statements
    // are skipped, because writing the fencing token changes a setting too.
    if (!this.watches(link) || internalFrame() !== undefined) return undefined;
    const { newestLevel } = link.transaction;
    if (request.model === undefined) {
      const { sql, values } = rawQueryOf(request);
      if (MAY_SET.test(sql) && settingsOf(sql, values).length > 0) this.levelsWithSetting.add(newestLevel);
    }
    if (request.internals?.wereRead !== true) return undefined;
    for (let level: Level | undefined = newestLevel; level !== undefined; level = level.enclosing)
      if (this.levelsWithSetting.has(level)) return undefined;
    return this.queryRowSecurity(link);
  }

  private watches({ lockedFamily, begunBy, onBegin }: LayerLink): boolean {
    return (
      this.isSecured !== false && lockedFamily === 'postgres' && begunBy === 'lock' && onBegin === undefined
    );
  }

  private async queryRowSecurity(link: LayerLink): Promise<void> {
    // An error of this query is ignored. If the transaction is broken, the application's request fails next, and reports that.
    this.isSecured ??= await link.send(FIND_SECURED_TABLE).then(
      (response) => rowsOf(response).length > 0,
      () => undefined,
    );
    if (this.isSecured === true) throw new LockConfigurationError(TENANT_SKIPPED);
  }
}

/** A cheap test for statements that may change a setting, so that other statements needn't be parsed. */
const MAY_SET = /set_config|(?:^|;)\s*SET\b/i;

/**
 * SQL that finds an application table with row-level security. It skips tables without a policy, because hosting providers secure their own
 * tables that way. It also skips the tables of extensions such as pg_cron, although they have policies.
 */
const FIND_SECURED_TABLE =
  'SELECT 1 AS found FROM pg_catalog.pg_class c JOIN pg_catalog.pg_policy p ON p.polrelid = c.oid WHERE c.relrowsecurity AND NOT EXISTS ' +
  "(SELECT FROM pg_catalog.pg_depend d WHERE d.classid = c.tableoid AND d.objid = c.oid AND d.deptype = 'e') LIMIT 1";

const TENANT_SKIPPED =
  'A query of a call with transaction: true was refused. It has no tenant or role, though the database has row-level security. A Prisma ' +
  'extension has read the __internalParams of that query, and may set the tenant only outside a transaction. If so, set the tenant in ' +
  'prismaTransactions(token, { onBegin }): see docs/guides/tenants.md. If not, onBegin: () => {} allows it.';
