import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '../../utils/logger.js';
import { missingMembersText } from '../../utils/private-members.js';
import type { SqlFamily } from '../../sql/statements.js';
import { askTenantCatalog, TenantCatalog } from '../../sql/tenant-catalog.js';
import { PoolWatch } from './pool-monitor.js';

/** The words of one ORM in messages that all ORMs share, so that none gets the advice of another. */
export interface Wording {
  /** What a query is sent through to run in a certain transaction. */
  readonly handle: string;
  /** A manual nested transaction. */
  readonly manual: string;
  /** The advice to give such a transaction a callback. */
  readonly useCallback: string;
  /** A sentence on how the ORM begins a second transaction unasked, with the remedy. */
  readonly secondTransaction?: string;
  /** What a query is sent through to join the transaction of a call, unless that is the injected client. */
  readonly joining?: string;
}

export const PLAIN_WORDING: Wording = {
  handle: 'the object of that transaction',
  manual: 'a nested transaction without a callback',
  useCallback: 'Give that transaction a callback',
};

const CATALOG_LIFE_MS = 10_000;

/** After this time, one more call asks. The connection of the first may hang, or wait for a table that another call has locked. */
const SHARED_QUESTION_MS = 3_000;

/** What the library remembers of one data source or transaction host. Each data layer adds its own members. */
export class TransactionSource {
  /** The views that a locking read can't get current rows from. Undefined until `Snapshot` has asked the database. */
  closedViews: readonly string[] | undefined;
  /** The functions that may write. Undefined until the database was asked. */
  functions: readonly string[] | undefined;
  /** Whether a start hook has set a tenant in a transaction with nested calls. */
  hasTenantHook = false;
  /** What all forms of its client share, if their writes beside a call's transaction are refused. */
  client: object | undefined;
  readonly pool = new PoolWatch();
  wording = PLAIN_WORDING;
  /** Warnings name methods, never keys, so there are few. */
  private readonly warnings = new Set<string>();
  private tenants: { readonly catalog: TenantCatalog; readonly until: number } | undefined;
  /** Resolves when the next call may ask. */
  private asking: Promise<unknown> | undefined;

  /** Whether the client shows the running code no transaction, though the code may be inside one. */
  get isSuspended(): boolean {
    return false;
  }

  /**
   * One call asks for all. It asks again after a while, because a migration may add a policy. A large catalog is kept longer, so that it costs a thousandth of the time.
   *
   * @param send - undefined if the database must not be asked now
   */
  async tenantCatalog(family: SqlFamily, send?: (sql: string) => Promise<unknown>): Promise<TenantCatalog> {
    const isOld = (): boolean => (this.tenants?.until ?? 0) <= performance.now();
    while (send !== undefined && isOld() && this.asking !== undefined) await this.asking;
    if (send !== undefined && isOld()) {
      const answered = this.askForTenants(family, send);
      const ends = [answered.catch(() => undefined), sleep(SHARED_QUESTION_MS, undefined, { ref: false })];
      this.asking = Promise.race(ends).then(() => (this.asking = undefined));
      await answered;
    }
    return this.tenants?.catalog ?? new TenantCatalog(family);
  }

  private async askForTenants(family: SqlFamily, send: (sql: string) => Promise<unknown>): Promise<void> {
    const askedAt = performance.now();
    const catalog = await askTenantCatalog(family, send);
    const life = Math.min(1_000 * (performance.now() - askedAt), 30 * CATALOG_LIFE_MS);
    this.tenants = { catalog, until: askedAt + Math.max(life, CATALOG_LIFE_MS) };
  }

  warnOnce(warning: string): void {
    if (this.warnings.has(warning)) return;
    this.warnings.add(warning);
    new Logger('DistributedLock').warn(warning);
  }

  /** Does nothing if no private member is missing. `loss`: a sentence that says what doesn't work without them. */
  warnOfMissing(packageName: string, missing: readonly string[], loss: string): void {
    if (missing.length > 0) this.warnOnce(missingMembersText(packageName, missing, loss));
  }
}
