/**
 * The entry point of the **guards**: the checks that decide whether an SQL statement may be sent. For example, one guard rejects a write
 * after the lock was lost. ARCHITECTURE.md lists what each guard rejects.
 *
 * **The adapter of a database client decides nothing**. It describes each statement as a `SentStatement`, and sends it through this file.
 *
 * Each statement is checked once: when it enters its transaction's queue, or if there is no queue, in the client's patched low-level query
 * method.
 */
import { currentFrame } from '../../core/call-tree/frames.js';
import { isSlot } from '../state/connection-queue.js';
import { refusalOfEarlyRelease } from './early-release.js';
import { commitUnlessFirstWrite, sendUnlessFirstWrite } from './lost-lock.js';
import { unlessRefused, type SentStatement } from './sent-statement.js';
import { refusalOfStrayWrite } from './stray-writes.js';

export type { Ask, ApplicationTransaction, SentStatement } from './sent-statement.js';

/**
 * Checks whether a statement may be sent, and sends it if so. For example, a write may reject because its lock was lost. Call this from the
 * database client's low-level query method. A statement that has come through a transaction's queue was checked already by
 * {@link sendToGate}, and is just sent.
 */
export function sendGuarded<T>(sent: SentStatement, send: () => Promise<T>): Promise<T> {
  const node = currentFrame()?.node;
  if (node === undefined || (isSlot(node) && !node.isOver)) return send();
  return unlessRefused(refusalOfStrayWrite(sent), () => sendToGate(sent, send));
}

/**
 * Checks a statement that is about to be queued for a transaction's connection, and sends it if it is allowed. For example, a write may
 * reject because its lock was lost. Unlike {@link sendGuarded}, this doesn't check for writes outside the transaction, because the
 * statement runs inside it.
 */
export function sendToGate<T>(sent: SentStatement, send: () => Promise<T>): Promise<T> {
  if (currentFrame() === undefined) return send();
  return unlessRefused(refusalOfEarlyRelease(sent), () => sendUnlessFirstWrite(sent, send));
}

/**
 * Runs `commit` for a transaction that the application has begun. Rejects instead if that would store the first writes of a locked call
 * that has lost its lock. The transaction must then be rolled back.
 */
export function commitGuarded<T>(
  sent: Omit<SentStatement, 'statement'>,
  commit: () => Promise<T>,
): Promise<T> {
  return commitUnlessFirstWrite(sent, commit);
}
