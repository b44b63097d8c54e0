/** Starts the patches that let the library see the transactions of TypeORM and of `@nestjs-cls/transactional`. */
import type { ModulesContainer } from '@nestjs/core';
import type { LockIntegrations } from '../../contracts/integrations.js';
import {
  leaveUnpatched,
  patchOwnedHost,
  patchHost,
  refuseLocksInside,
} from '../../data-layers/cls/patches.js';
import {
  type TransactionHost,
  missingHostMembers,
  isTransactionHost,
  HOST_PACKAGE,
} from '../../data-layers/cls/private-members.js';
import { type DataSourceRecord, recordOf } from '../../data-layers/typeorm/internals/data-source-record.js';
import {
  type Source,
  prototypesOf,
  isManager,
  sourceOf,
  isDataSource,
  looksLikeDataSource,
  MARK,
} from '../../data-layers/typeorm/internals/private-members.js';
import { sourceBehind } from '../../data-layers/typeorm/internals/proxy-unwrapping.js';
import {
  patchClasses,
  patchDataSource,
  patchingApplications,
} from '../../data-layers/typeorm/patches/patches.js';
import { transactionOfManager } from '../../data-layers/typeorm/runners/manager-contexts.js';
import { missingMembersText, EARLY_RELEASE } from '../../utils/private-members.js';
import { attempt } from '../../utils/provider-proxies.js';
import { findTypeorm } from '../../data-layers/typeorm/internals/typeorm-finder.js';

/** What the patching has to report in the startup log. */
export interface WatchReport {
  /** A line that names what was patched. Undefined if nothing was patched. */
  readonly note: string | undefined;
  readonly warnings: readonly string[];
}

/**
 * Patches TypeORM's data sources and the `TransactionHost` objects of `@nestjs-cls/transactional`. From then on, a lock that is taken
 * inside one of their transactions lasts until that transaction ends. Either package may be missing, so the objects are found among the
 * providers, without an import.
 */
export function watchTransactions(
  modules: ModulesContainer,
  { typeorm = true, cls = true }: LockIntegrations = {},
): WatchReport {
  const warnings: string[] = [];
  const patched = { typeorm: new Set<object>(), cls: new Set<object>() };
  const watchSource = (source: Source): DataSourceRecord => {
    patchClasses(prototypesOf(source));
    const record = patchDataSource(source);
    if (record.isPatched) patched.typeorm.add(source);
    return record;
  };
  const watchHost = (host: TransactionHost): void => {
    // Ignore an error from reading `tx`. A test may have replaced the `TransactionHost` of `@nestjs-cls/transactional` with a mock that has
    // only the methods of the class.
    const tx = attempt((): unknown => host.tx);
    const missing = missingHostMembers(host);
    // If the `TransactionHost` uses the TypeORM adapter, its transactions are those of a TypeORM data source. Patch that data source, so
    // that the library sees them.
    const record = typeorm && isManager(tx) ? watchSource(sourceOf(tx)) : undefined;
    if (record !== undefined) record.hostContext = { manager: () => host.tx };
    if (!cls) return leaveUnpatched(host);
    if (record !== undefined) {
      patchOwnedHost(host, {
        fallback: () => record.dataSource.manager,
        transactionOf: transactionOfManager,
      });
    } else if (missing.length === 0) {
      patchHost(host);
    } else {
      return tx === undefined ? undefined : refuseLocksInside(host);
    }
    patched.cls.add(host);
  };
  for (const provider of [...modules.values()].flatMap(({ providers }) => [...providers.values()])) {
    const instance = sourceBehind<unknown>(provider.instance);
    if (isDataSource(instance)) {
      if (typeorm) watchSource(instance);
      else recordOf(instance).isSwitchedOff = true;
    } else if (looksLikeDataSource(instance)) {
      if (typeorm) warnings.push(missingMembersText('TypeORM', [MARK], EARLY_RELEASE));
    } else if (isTransactionHost(provider.metatype?.prototype) && provider.isDependencyTreeStatic()) {
      watchHost(instance as TransactionHost);
    }
  }
  markDuplicateDataSources(modules);
  return { note: patchedText(patched.typeorm.size, patched.cls.size), warnings };
}

/**
 * Marks TypeORM data sources that share an injection token, so that a later check can fail the startup. This happens if
 * `TypeOrmModule.forRoot()` is called twice without a name. Repositories then use the first data source and the library uses the last, so
 * the repositories' queries would run outside the lock's transaction.
 */
function markDuplicateDataSources(modules: ModulesContainer): void {
  const sources = new Map<unknown, Source>();
  for (const { isGlobal, exports, providers } of modules.values()) {
    for (const token of isGlobal ? exports : []) {
      const source = sourceBehind<unknown>(providers.get(token)?.instance);
      if (!isDataSource(source)) continue;
      const first = sources.getOrInsert(token, source);
      if (first !== source) recordOf(first).hasNamesake = recordOf(source).hasNamesake = true;
    }
  }
}

/** From now until {@link endLatePatches}, a data source that is not among the providers at startup is patched when it is first used. */
export function beginLatePatches(application: object, { typeorm = true }: LockIntegrations = {}): void {
  if (!typeorm || patchingApplications.has(application)) return;
  patchingApplications.add(application);
  findTypeorm((prototypes) => patchingApplications.size > 0 && patchClasses(prototypes));
}

export function endLatePatches(application: object): void {
  patchingApplications.delete(application);
}

/**
 * Patches TypeORM's classes if a provider's factory has created a data source after startup. In a bundled application, the library may be
 * unable to import those classes, and can reach them only through such a data source.
 */
export function watchFactoryResult(made: unknown, { typeorm = true }: LockIntegrations = {}): void {
  if (!isDataSource(made)) return;
  if (typeorm) patchClasses(prototypesOf(made));
  else recordOf(made).isSwitchedOff = true;
}

function patchedText(dataSources: number, hosts: number): string | undefined {
  const packages = [
    { name: 'TypeORM', count: dataSources, thing: 'data source' },
    { name: HOST_PACKAGE, count: hosts, thing: 'host' },
  ].filter(({ count }) => count > 0);
  if (packages.length === 0) return undefined;
  const names = packages.map(
    ({ name, count, thing }) => `${name} (${count} ${thing}${count === 1 ? '' : 's'})`,
  );
  return `Patched ${names.join(' and ')}, so that a lock lasts until the transaction around it ends: see docs/reference/integrations.md.`;
}
