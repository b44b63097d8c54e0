/**
 * Detects a deadlock between two nested transactions of the application, which the database can't see.
 *
 * A `dataSource.transaction()` inside another one gets a second connection. If both lock the same key, the inner transaction waits for the
 * outer one, whose code awaits the inner one. The same happens if both write a fencing token for the same key, because that locks the key's
 * row in the lock table. So this file records which transaction has **claimed** a key in either way.
 */
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { levelsAround, type Transaction } from '../../../transactions/state/transaction.js';
import type { LockDatabase } from './lock-database.js';

/**
 * For each transaction, the keys that it has claimed. A transaction claims a key when it requests the key's lock, or writes a fencing token
 * for the key. Either blocks other connections.
 */
const ownClaims = new WeakMap<Transaction, Set<string>>();

/**
 * For each outer transaction: the lock keys that its inner transactions, on other connections, have requested. Each key maps to the inner
 * transaction, so that the outer one can wait for its end.
 */
const claimsInside = new WeakMap<Transaction, Map<string, Transaction>>();

/**
 * Records that the transaction `own` is about to lock a key, or to write a fencing token for it. This is used to detect deadlocks between
 * nested transactions, so only transactions that the application began are recorded.
 *
 * @throws {LockConfigurationError} an outer transaction on another connection has already claimed this key. `own` would wait for the outer
 *   transaction, whose code awaits `own`.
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

/**
 * Finds an unfinished inner transaction that has claimed one of these keys, by requesting its lock or writing a fencing token for it. An
 * inner transaction is one that the code of `outer` has begun on another connection.
 */
export function claimantOf(names: readonly string[], outer: Transaction): Transaction | undefined {
  const claims = claimsInside.get(outer);
  return names
    .map((name) => claims?.get(name))
    .find((inner) => inner?.isOpen === true || inner?.isEnding === true);
}
