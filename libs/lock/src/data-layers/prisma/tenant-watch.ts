/**
 * Some extensions for row-level security set the tenant only outside a transaction, so a transactional call switches them off. Without
 * `onBegin`, the library warns if a query shows all three signs:
 *
 * 1. An extension has read its `__internalParams`, which show the transaction.
 * 2. No statement has changed a setting before it, in its savepoint or further out.
 * 3. A table has row-level security. The database is asked once per client.
 */
import { settingsOf } from '../../sql/postgres/local-settings.js';
import { rowsOf } from '../../sql/rows.js';
import { ownFrame } from '../../transactions/handle-gate.js';
import type { LayerLink } from '../../transactions/layers/layer-link.js';
import type { Level } from '../../transactions/level.js';
import { rawQueryOf, type Client, type Request } from './private-members.js';

export class TenantWatch {
  private hasAsked = false;
  private readonly levelsWithSetting = new WeakSet<Level>();

  /** The client and the request to send. The request then shows whether an extension has read its `__internalParams`. */
  observe(link: LayerLink, self: Client, request: Request): readonly [Client, Request] {
    const { _extensions: extensions } = self;
    const callbacksOf = extensions?.getAllQueryCallbacks?.bind(extensions);
    if (callbacksOf === undefined || extensions?.isEmpty?.() === true || !this.watches(link))
      return [self, request];
    const internals = { wereRead: false };
    const get = (call: object, name: string | symbol): unknown => {
      internals.wereRead ||= name === '__internalParams';
      return Reflect.get(call, name);
    };
    const getAllQueryCallbacks: typeof callbacksOf = (...names) =>
      callbacksOf(...names).map((callback) => (call) => callback(new Proxy(call, { get })));
    const value: unknown = Object.assign(Object.create(extensions as object), { getAllQueryCallbacks });
    return [Object.create(self, { _extensions: { value } }) as Client, { ...request, internals }];
  }

  /** Looks at a request that has passed its extensions, and has the connection. The request must wait for the result. */
  check(link: LayerLink, request: Request): Promise<void> | undefined {
    // The fence changes a setting, too.
    if (!this.watches(link) || ownFrame() !== undefined) return undefined;
    const { newestLevel } = link.transaction;
    if (request.model === undefined) {
      const { sql, values } = rawQueryOf(request);
      if (MAY_SET.test(sql) && settingsOf(sql, values).length > 0) this.levelsWithSetting.add(newestLevel);
    }
    if (request.internals?.wereRead !== true) return undefined;
    for (let level: Level | undefined = newestLevel; level !== undefined; level = level.host)
      if (this.levelsWithSetting.has(level)) return undefined;
    return this.ask(link);
  }

  private watches({ lockedIn, begunBy, onBegin }: LayerLink): boolean {
    return !this.hasAsked && lockedIn === 'postgres' && begunBy === 'lock' && onBegin === undefined;
  }

  private async ask(link: LayerLink): Promise<void> {
    this.hasAsked = true;
    try {
      if (rowsOf(await link.send(FIND_SECURED_TABLE)).length > 0) link.source.warnOnce(TENANT_SKIPPED);
    } catch {
      // The transaction is broken, and the request reports that.
      this.hasAsked = false;
    }
  }
}

/** Spares other statements the parser. */
const MAY_SET = /set_config|(?:^|;)\s*SET\b/i;

const FIND_SECURED_TABLE = 'SELECT 1 AS found FROM pg_catalog.pg_class WHERE relrowsecurity LIMIT 1';

const TENANT_SKIPPED =
  'A call with transaction: true has sent a query without a tenant or role, though the database has row-level security. A Prisma ' +
  'extension has read the __internalParams of that query, and may set the tenant only outside a transaction. If so, set the tenant in ' +
  'prismaTransactions(token, { onBegin }): see docs/recipes/tenants.md. If not, onBegin: () => {} ends this warning.';
