/**
 * Which of the application's transactions has asked for which lock or fence. A second `dataSource.transaction()` inside the first has
 * another connection, so the database would let one of them wait for the other, which may be its own caller.
 */
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { levelsAround, type Transaction } from '../../../transactions/state/transaction.js';
import type { LockDatabase } from './lock-database.js';

/** Per transaction: the names that calls have asked for in it. */
const ownClaims = new WeakMap<Transaction, Set<string>>();

/** Per transaction: the names that transactions inside it have claimed, on other connections. */
const claimsInside = new WeakMap<Transaction, Map<string, Transaction>>();

/**
 * Notes a lock or fence that a call wants in a transaction, if the application has begun that.
 *
 * @throws {LockConfigurationError} a transaction around this one has it, on another connection.
 */
export function claim(name: string, own: Transaction, { record, strategy }: LockDatabase): void {
  if (own.begunBy !== 'application') return;
  const around = levelsAround(record)
    .map(({ transaction }) => transaction)
    .filter((transaction) => transaction !== own && transaction.isOpen);
  if (around.some((outer) => ownClaims.get(outer)?.has(name) === true)) {
    throw new LockConfigurationError(
      `"${name}" can't be locked: a transaction around this one has it on another connection, so the call would wait for ` +
        "its own caller. Nest transactions with the outer one's manager.transaction(), or take the lock first.",
      { key: name, strategy },
    );
  }
  ownClaims.getOrInsertComputed(own, () => new Set<string>()).add(name);
  for (const outer of around)
    claimsInside.getOrInsertComputed(outer, () => new Map<string, Transaction>()).set(name, own);
}

/** A transaction on another connection that was begun inside this one, has claimed one of the names, and is not over. */
export function claimantOf(names: readonly string[], outer: Transaction): Transaction | undefined {
  const claims = claimsInside.get(outer);
  return names
    .map((name) => claims?.get(name))
    .find((inner) => inner?.isOpen === true || inner?.isEnding === true);
}
