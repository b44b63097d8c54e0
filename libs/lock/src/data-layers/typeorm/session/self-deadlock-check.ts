/**
 * Detects a call that would wait for its own caller, either for a lock, or for the **fence** of a key, which is the row with its fencing
 * token. A second `dataSource.transaction()` inside the first gets another connection. If both transactions request the same lock, the
 * database lets one wait for the other, and sees no deadlock. So this file records which of the application's transactions has **claimed**
 * (requested) which lock or fence.
 */
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { levelsAround, type Transaction } from '../../../transactions/state/transaction.js';
import type { LockDatabase } from './lock-database.js';

/** For each transaction, the keys for which calls have requested a lock or the write of a fencing token in it. */
const ownClaims = new WeakMap<Transaction, Set<string>>();

/**
 * For each outer transaction: the lock keys that its inner transactions, on other connections, have requested. Each key maps to the inner
 * transaction, so that the outer one can wait for its end.
 */
const claimsInside = new WeakMap<Transaction, Map<string, Transaction>>();

/**
 * Records that a call is about to lock a key, or to write its fencing token, in the transaction `own`. Only transactions that the
 * application began are recorded.
 *
 * @throws {LockConfigurationError} a transaction around this one has done so for the same key on another connection, so the call would wait
 *   for its own caller.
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
 * Finds an unfinished transaction that was begun inside `outer`, on another connection, and has requested a lock or written a fencing token
 * for one of these keys.
 */
export function claimantOf(names: readonly string[], outer: Transaction): Transaction | undefined {
  const claims = claimsInside.get(outer);
  return names
    .map((name) => claims?.get(name))
    .find((inner) => inner?.isOpen === true || inner?.isEnding === true);
}
