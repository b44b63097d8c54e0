import type { ModulesContainer } from '@nestjs/core';
import { patchHost, patchOwnedHost } from '../../data-layers/cls/patches.js';
import {
  HOST_PACKAGE,
  isTransactionHost,
  missingOfHost,
  type TransactionHost,
} from '../../data-layers/cls/private-members.js';
import { patchDataSource } from '../../data-layers/typeorm/patches.js';
import {
  isDataSource,
  isManager,
  looksLikeDataSource,
  MARK,
  sourceOf,
} from '../../data-layers/typeorm/private-members.js';
import { LockTransactions, type TransactionRequest } from '../../contracts/lock-transactions.js';
import { withFenceNames } from '../../contracts/old-aliases.js';
import { Logger } from '@nestjs/common';
import { EARLY_RELEASE, missingMembersText } from '../../contracts/private-members.js';
import {
  isCommittedManager,
  warnOfUnknownContext,
} from '../../data-layers/typeorm/joining/manager-contexts.js';

/** The `transactions` of `LockModule.forRoot`, built at their first use, because earlier their providers may not exist. */
export class LazyTransactions extends LockTransactions {
  private built: LockTransactions | undefined;

  constructor(private readonly factory: () => LockTransactions) {
    super();
  }

  build(): LockTransactions {
    this.built ??= this.factory();
    return this.built;
  }

  override async connect(dataSource?: string): Promise<void> {
    await this.build().connect?.(dataSource);
  }

  override async run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    return this.build().run(withFenceNames(request), work);
  }

  override async close(): Promise<void> {
    await this.built?.close?.();
  }

  /** Before they are built, no transaction can have begun. */
  override isActive(dataSource?: string): boolean {
    return this.built?.isActive(dataSource) ?? false;
  }
}

/**
 * Finds the data sources of TypeORM and the hosts of `@nestjs-cls/transactional` among the providers, because neither package
 * may be installed. From then on, a lock inside one of their transactions lasts until that ends.
 */
export function watchTransactions(modules: ModulesContainer): void {
  for (const provider of [...modules.values()].flatMap(({ providers }) => [...providers.values()])) {
    const instance: unknown = provider.instance;
    if (isDataSource(instance)) {
      warnOfUnknownContext(patchDataSource(instance));
    } else if (looksLikeDataSource(instance)) {
      warnOfEarlyRelease('TypeORM', [MARK]);
    } else if (isTransactionHost(provider.metatype?.prototype) && provider.isDependencyTreeStatic()) {
      watchProvidedHost(instance as TransactionHost);
    }
  }
}

function watchProvidedHost(host: TransactionHost): void {
  const tx = txOf(host);
  if (isManager(tx)) {
    // Each transaction of this host is one of the data source, whose patches see it.
    const record = patchDataSource(sourceOf(tx));
    const owner = { fallback: () => record.dataSource.manager, isCommitted: isCommittedManager };
    patchOwnedHost(host, owner);
    record.hostContext = { manager: () => host.tx };
    return;
  }
  const missing = missingOfHost(host);
  if (missing.length === 0) patchHost(host);
  else warnOfEarlyRelease(HOST_PACKAGE, missing);
}

function warnOfEarlyRelease(packageName: string, missing: readonly string[]): void {
  new Logger('DistributedLock').warn(missingMembersText(packageName, missing, EARLY_RELEASE));
}

/** A host that a test has replaced may have nothing but the methods of its class. */
function txOf(host: TransactionHost): unknown {
  try {
    return host.tx;
  } catch {
    return undefined;
  }
}
