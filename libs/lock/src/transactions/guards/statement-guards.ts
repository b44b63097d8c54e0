/**
 * This folder decides whether a statement may be sent. **A client says how it sends a statement, and decides nothing**: the client
 * describes each statement as a `SentStatement`, and sends it through this file. ARCHITECTURE.md has a table of what each guard rejects.
 *
 * Each statement is checked once. If its transaction has a gate, the gate passes it here. Otherwise the patch of the client's lowest
 * sending method does.
 */
import { currentFrame } from '../../core/call-tree/frames.js';
import { isSlot } from '../state/connection-queue.js';
import { refusalOfEarlyRelease } from './early-release.js';
import { commitUnlessFirstWrite, sendUnlessFirstWrite } from './lost-lock.js';
import { unlessRefused, type SentStatement } from './sent-statement.js';
import { refusalOfStrayWrite } from './stray-writes.js';

export type { Ask, ApplicationTransaction, SentStatement } from './sent-statement.js';

/** Checks a statement in the client's lowest sending method. A statement that comes from a gate was checked there, and is just sent. */
export function sendGuarded<T>(sent: SentStatement, send: () => Promise<T>): Promise<T> {
  const node = currentFrame()?.node;
  if (node === undefined || (isSlot(node) && !node.isOver)) return send();
  return unlessRefused(refusalOfStrayWrite(sent), () => sendToGate(sent, send));
}

/** Checks a statement that enters a gate. It runs in its transaction, so it can't be a stray write, and that guard is skipped. */
export function sendToGate<T>(sent: SentStatement, send: () => Promise<T>): Promise<T> {
  if (currentFrame() === undefined) return send();
  return unlessRefused(refusalOfEarlyRelease(sent), () => sendUnlessFirstWrite(sent, send));
}

/** Checks the COMMIT of a transaction that the application has begun. If this rejects, the caller must roll back. */
export function commitGuarded<T>(
  sent: Omit<SentStatement, 'statement'>,
  commit: () => Promise<T>,
): Promise<T> {
  return commitUnlessFirstWrite(sent, commit);
}
