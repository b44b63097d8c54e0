/** What the library remembers about one data source across its transactions: its pool, its catalog, and the wording of its messages. */
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '../../utils/logger.js';
import { missingMembersText } from '../../utils/private-members.js';
import type { SqlFamily } from '../../sql/sql-text-analysis.js';
import { queryTenantCatalog, TenantCatalog } from '../../sql/tenant-catalog.js';
import { PoolMonitor } from './pool-monitor.js';

/** The phrases that one ORM puts into messages that all ORMs share, so that a user of Knex gets no advice for TypeORM. */
export interface Wording {
  /** How error messages name the object that sends queries into a given transaction. For TypeORM: "the manager of that transaction". */
  readonly handle: string;
  /** How error messages name a nested transaction that is begun without a callback. For TypeORM: "a query runner". */
  readonly manual: string;
  /** The advice to use a callback for a transaction that was begun without one, as by `startTransaction()`. */
  readonly useCallback: string;
  /**
   * An extra sentence for error messages, if the ORM can begin a second transaction unasked, as MikroORM does for the `flush()` of a fork.
   * The sentence says how to avoid that.
   */
  readonly secondTransaction?: string;
  /**
   * How error messages name the object whose queries run in a locked call's transaction, such as "txHost.tx". Undefined if that is simply
   * the injected client.
   */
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

/**
 * The state that the library keeps across the transactions of one data source, or one `TransactionHost` of nestjs-cls. The adapter of each
 * ORM adds its own members.
 */
export class TransactionSource {
  /**
   * The views and stored routines through which even `LOCK IN SHARE MODE` doesn't get the newest rows under REPEATABLE READ. Undefined
   * until the class `Snapshot` has queried them.
   */
  unlockableViews: readonly string[] | undefined;
  /** The stored functions that may write. Undefined until the database was queried for them. */
  functions: readonly string[] | undefined;
  /**
   * Whether a hook at the start of a transaction, such as `onBegin`, has ever set a tenant on this data source. Only transactions with
   * nested calls are examined for that.
   */
  hasTenantHook = false;
  /**
   * Identifies the database client of this data source. It is an object that the client shares with all its copies, such as Knex's logger.
   * `stray-writes.ts` uses it to reject writes that go through this client, but bypass a locked call's transaction. Undefined if such
   * writes are allowed.
   */
  client: object | undefined;
  readonly pool = new PoolMonitor();
  wording = PLAIN_WORDING;
  /** The warnings that were logged. The set stays small, because warnings name methods, never keys. */
  private readonly warnings = new Set<string>();
  private tenants: { readonly catalog: TenantCatalog; readonly until: number } | undefined;
  /**
   * Keeps several calls from loading {@link tenantCatalog} at once, the list of session settings that may hold a tenant. Set while one call
   * is loading it. Resolves when that query has ended or taken too long.
   */
  private catalogQuery: Promise<unknown> | undefined;

  /**
   * Whether the database client reports that the running code is in no transaction. If so, the library ignores any transaction that its own
   * async context still shows.
   */
  get isSuspended(): boolean {
    return false;
  }

  /**
   * Resolves to a catalog of the session settings that decide which rows a query sees, such as an `app.tenant` in a row-level security
   * policy.
   *
   * The catalog is read from the database, and cached for all calls. The cache expires, because a migration may add a policy. The slower
   * the query is, the longer the cache lasts, so that the query takes at most a thousandth of the time.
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
