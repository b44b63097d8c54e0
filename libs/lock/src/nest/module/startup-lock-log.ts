/**
 * Lists the locks in the log of the startup, as Nest lists its routes. A line shows what the decorator alone doesn't:
 *
 *     Locked Sales.sell {stock:<id>}: typeormLock, row of Stock, transaction
 *     Locked Sales.rate {products:<id>}: typeormLock, no row, transaction
 *     Locked Reports.send {job:report}: sqlLock, no transaction
 */
import { strategyNameOf } from '../../contracts/internal/factory-metadata.js';
import { resolveLockOptions, type LockDefaults } from '../../contracts/options/lock-options.js';
import { resourceOf } from '../../contracts/keys/lock-key.js';
import type { LockTransactions } from '../../contracts/lock-transactions.js';
import type { RowStrategy } from '../../contracts/internal/strategy-capabilities.js';
import { DEFAULT_STRATEGY, type LockStrategyProvider } from '../../core/execution/lock-strategy.provider.js';
import type { LockedMethod } from '../../core/decorators/locked-method-registry.js';

/** The lock of a method, route, job or leader. */
type ListedLock = Pick<LockedMethod, 'template' | 'resources' | 'options'>;

export type ListedPlace = readonly [label: string, locks: readonly ListedLock[]];

interface ListedApplication {
  readonly strategies: LockStrategyProvider;
  readonly transactions: LockTransactions | undefined;
  readonly defaults: LockDefaults | undefined;
}

const READ_COMMITTED_NOTE =
  'On MySQL and MariaDB, the transaction of a locked call uses READ COMMITTED instead of REPEATABLE READ, and so does a transaction ' +
  'that its method begins. See docs/guides/mysql.md.';

export function listLocks(app: ListedApplication, places: readonly ListedPlace[]): readonly string[] {
  const { strategies, transactions } = app;
  // If a test has replaced a strategy with a test double, log only the names of the strategies, and no line per lock. The double doesn't
  // know which rows and transactions the real strategy would use, so those lines would be wrong.
  if (strategies.names.some((name) => strategies.get(name).isOfTest)) return [describeStrategies(strategies)];
  const lines = places.map(
    ([label, locks]) => `Locked ${label} ${locks.map((lock) => describeLock(app, lock)).join('; ')}`,
  );
  const isOnMysql =
    transactions?.isOnMysql?.() === true ||
    strategies.names.some((name) => (strategies.get(name) as RowStrategy).isOnMysql?.());
  // Remove duplicate lines, because several modules may provide the same class.
  return [describeStrategies(strategies), ...new Set(lines), ...(isOnMysql ? [READ_COMMITTED_NOTE] : [])];
}

/**
 * The first line of the startup log's list of locks. It names each strategy, and says whether the strategy locks across all servers or in
 * this process only.
 */
function describeStrategies(strategies: LockStrategyProvider): string {
  const all = strategies.names.map((name) => {
    const isShared = strategies.get(name).traits.scope === 'shared';
    return `${titleOf(strategies, name)} locks ${isShared ? 'across all servers' : 'in this process only'}`;
  });
  return all.join('; ');
}

function titleOf(strategies: LockStrategyProvider, name: string): string {
  const title = strategyNameOf(strategies.get(name)).replace(/\(\)$/, '');
  return name === DEFAULT_STRATEGY ? title : `${title} "${name}"`;
}

function describeLock({ strategies, defaults }: ListedApplication, lock: ListedLock): string {
  const keys = (lock.template?.split(', ') ?? ['']).map((key) => describeKey(strategies, lock, key));
  const candidates = keys.flatMap(({ names }) => names.map((name) => strategies.get(name)));
  const { transaction } = resolveLockOptions(lock.options, defaults);
  const hasTransaction =
    transaction !== false ||
    keys.some(({ names }) => names.every((name) => strategies.get(name).locksInTransaction === true));
  const details = [
    [...new Set(keys.map(({ names }) => names.map((name) => titleOf(strategies, name)).join(' or ')))].join(
      ' and ',
    ),
    ...new Set(keys.flatMap(({ row }) => row ?? [])),
    typeof transaction === 'string'
      ? `transaction on "${transaction}"`
      : hasTransaction
        ? 'transaction'
        : candidates.some(({ locksInTransaction }) => locksInTransaction)
          ? 'transaction depends on the key'
          : 'no transaction',
  ];
  return `{${lock.template ?? 'key function'}}: ${details.join(', ')}`;
}

interface ListedKey {
  /** The strategies that may lock the key. There are several if the choice depends on a call's arguments. */
  readonly names: readonly string[];
  /** Says which row the key locks. Undefined if none of the strategies locks rows. */
  readonly row: string | undefined;
}

/**
 * Finds out, for the startup log, which strategies may lock a key, and which table row the key locks.
 *
 * @param key - the key's template, or an empty string for a key function
 */
function describeKey(strategies: LockStrategyProvider, lock: ListedLock, key: string): ListedKey {
  const resource = resourceOf(key);
  const isFixed = lock.resources.includes(resource);
  const requested = lock.options.strategy;
  const known = isFixed ? strategies.nameForResource(resource, requested) : requested;
  const names = known === undefined ? strategies.names : [known];
  const withRows = names
    .map((name): RowStrategy => strategies.get(name))
    .filter((strategy) => 'entityOf' in strategy);
  if (withRows.length === 0) return { names, row: undefined };
  const entities = withRows.flatMap((strategy) =>
    (isFixed ? [resource] : (strategy.resources ?? [])).flatMap((each) => strategy.entityOf?.(each) ?? []),
  );
  if (entities.length === 0)
    return { names, row: key === '' || key === lock.template ? 'no row' : `no row for ${key}` };
  return { names, row: isFixed && names.length === 1 ? `row of ${entities[0]}` : 'row depends on the key' };
}
