/** What the library remembers about one data source across its transactions: its pool, its catalog, and the wording of its messages. */
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '../../utils/logger.js';
import { missingMembersText } from '../../utils/private-members.js';
import type { SqlFamily } from '../../sql/sql-text-analysis.js';
import { queryTenantCatalog, TenantCatalog } from '../../sql/tenant-catalog.js';
import { PoolMonitor } from './pool-monitor.js';

/** The phrases that one ORM puts into messages that all ORMs share, so that a user of Knex gets no advice for TypeORM. */
export interface Wording {
  /** What the ORM calls the object through which a query runs in a certain transaction. */
  readonly handle: string;
  /** What the ORM calls a nested transaction without a callback. */
  readonly manual: string;
  /** The advice to use a callback for a transaction that was begun without one, as by `startTransaction()`. */
  readonly useCallback: string;
  /** A sentence on how the ORM may begin a second transaction by itself, with the remedy. */
  readonly secondTransaction?: string;
  /** What a query must be sent through to join the transaction of a call. Undefined if that is the injected client. */
  readonly joining?: string;
}

export const PLAIN_WORDING: Wording = {
  handle: 'the object of that transaction',
  manual: 'a nested transaction without a callback',
  useCallback: 'Give that transaction a callback',
};

const CATALOG_TTL_MS = 10_000;

/**
 * How long calls wait while another call queries the database for the settings that its row-level security uses (the tenant catalog). After
 * this time, one more call sends the query, because the first call's connection may hang, or wait for a table that another call has locked.
 */
const MAX_CATALOG_WAIT_MS = 3_000;

/** What the library remembers of one data source or transaction host. Each data layer adds its own members. */
export class TransactionSource {
  /** The views and routines that return rows of the snapshot even to a locking read. Undefined until `Snapshot` has queried them. */
  unlockableViews: readonly string[] | undefined;
  /** The stored functions that may write. Undefined until the database was queried for them. */
  functions: readonly string[] | undefined;
  /**
   * Whether a hook at the start of a transaction, such as `onBegin`, has ever set a tenant on this data source. Only transactions with
   * nested calls are examined for that.
   */
  hasTenantHook = false;
  /**
   * An object that the data layer's client shares with all its copies, such as Knex's logger. By that object, `stray-writes.ts` recognizes
   * a write of this client outside a call's transaction. Undefined if such writes are not rejected.
   */
  client: object | undefined;
  readonly pool = new PoolMonitor();
  wording = PLAIN_WORDING;
  /** The warnings that were logged. The set stays small, because warnings name methods, never keys. */
  private readonly warnings = new Set<string>();
  private tenants: { readonly catalog: TenantCatalog; readonly until: number } | undefined;
  /**
   * Set while one call queries the database for its tenant settings ({@link tenantCatalog}). Resolves when another call may send that
   * query.
   */
  private catalogQuery: Promise<unknown> | undefined;

  /** Whether the database client shows the running code no transaction, although the library's async context may show one. */
  get isSuspended(): boolean {
    return false;
  }

  /**
   * Resolves to the catalog of the session settings that decide which rows a query sees, such as an `app.tenant` in a row-level security
   * policy. One call queries the database, and all other calls share the result. The result expires, because a migration may add a policy.
   * If the query is slow, the result is kept longer, so that these queries take a thousandth of the time.
   *
   * @param send - undefined if the database must not be queried at this moment
   */
  async tenantCatalog(family: SqlFamily, send?: (sql: string) => Promise<unknown>): Promise<TenantCatalog> {
    const isOld = (): boolean => (this.tenants?.until ?? 0) <= performance.now();
    while (send !== undefined && isOld() && this.catalogQuery !== undefined) await this.catalogQuery;
    if (send !== undefined && isOld()) {
      const loading = this.loadTenantCatalog(family, send);
      const ends = [loading.catch(() => undefined), sleep(MAX_CATALOG_WAIT_MS, undefined, { ref: false })];
      this.catalogQuery = Promise.race(ends).then(() => (this.catalogQuery = undefined));
      await loading;
    }
    return this.tenants?.catalog ?? new TenantCatalog(family);
  }

  private async loadTenantCatalog(family: SqlFamily, send: (sql: string) => Promise<unknown>): Promise<void> {
    const askedAt = performance.now();
    const catalog = await queryTenantCatalog(family, send);
    const life = Math.min(1_000 * (performance.now() - askedAt), 30 * CATALOG_TTL_MS);
    this.tenants = { catalog, until: askedAt + Math.max(life, CATALOG_TTL_MS) };
  }

  warnOnce(warning: string): void {
    if (this.warnings.has(warning)) return;
    this.warnings.add(warning);
    new Logger('DistributedLock').warn(warning);
  }

  /**
   * Warns that an ORM lacks private members that the library uses. Does nothing if `missing` is empty.
   *
   * @param loss - a sentence that says what doesn't work without those members
   */
  warnOfMissing(packageName: string, missing: readonly string[], loss: string): void {
    if (missing.length > 0) this.warnOnce(missingMembersText(packageName, missing, loss));
  }
}
