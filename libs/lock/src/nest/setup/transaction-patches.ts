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
  missingOfHost,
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
import { sourceBehind } from '../../data-layers/typeorm/internals/proxies.js';
import {
  patchClasses,
  patchDataSource,
  patchingApplications,
} from '../../data-layers/typeorm/patches/patches.js';
import { transactionOfManager } from '../../data-layers/typeorm/runners/manager-contexts.js';
import { missingMembersText, EARLY_RELEASE } from '../../utils/private-members.js';
import { attempt } from '../../utils/provider-proxies.js';
import { findTypeorm } from '../../data-layers/typeorm/internals/loaded-typeorm.js';

/** For the log of the startup. */
export interface WatchReport {
  /** Names what was patched, if anything was. */
  readonly note: string | undefined;
  readonly warnings: readonly string[];
}

/**
 * Finds the data sources of TypeORM and the hosts of `@nestjs-cls/transactional` among the providers, because neither package
 * may be installed, and patches them. From then on, a lock inside one of their transactions lasts until that ends.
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
    // A host that a test has replaced may have nothing but the methods of its class.
    const tx = attempt((): unknown => host.tx);
    const missing = missingOfHost(host);
    // Each transaction of such a host is one of the data source, whose patches see it.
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
  noteNamesakes(modules);
  return { note: patchedText(patched.typeorm.size, patched.cls.size), warnings };
}

/** Two calls of `TypeOrmModule.forRoot()` without a name make two global modules. Repositories get the first, and the library the last. */
function noteNamesakes(modules: ModulesContainer): void {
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

/** Until {@link endLatePatches}, data sources that are no providers at the start are patched at their first use. */
export function beginLatePatches(application: object, { typeorm = true }: LockIntegrations = {}): void {
  if (!typeorm || patchingApplications.has(application)) return;
  patchingApplications.add(application);
  findTypeorm((prototypes) => patchingApplications.size > 0 && patchClasses(prototypes));
}

export function endLatePatches(application: object): void {
  patchingApplications.delete(application);
}

/** Takes what a factory has made after the start. In a bundle, nothing else may lead to TypeORM. */
export function watchMade(made: unknown, { typeorm = true }: LockIntegrations = {}): void {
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
