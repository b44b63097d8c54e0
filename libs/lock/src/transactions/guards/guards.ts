/**
 * This folder decides whether a statement may be sent. **A client says how it sends a statement, and decides nothing**: it describes
 * each as a `SentStatement`, and sends it through this file. ARCHITECTURE.md has a table of what each guard refuses.
 *
 * A statement comes here once: from the gate if its transaction has one, and else from the client's lowest method that sends.
 */
import { currentFrame } from '../../core/call-tree/frames.js';
import { isSlot } from '../state/connection-queue.js';
import { refusalOfEarlyRelease } from './early-release.js';
import { commitUnlessFirstWrite, sendUnlessFirstWrite } from './lost-lock.js';
import { unlessRefused, type SentStatement } from './sent-statement.js';
import { refusalOfStrayWrite } from './stray-writes.js';

export type { Ask, OwnTransaction, SentStatement } from './sent-statement.js';

/** For a client's lowest method, which the statements of a gate pass too. */
export function sendGuarded<T>(sent: SentStatement, send: () => Promise<T>): Promise<T> {
  const node = currentFrame()?.node;
  if (node === undefined || (isSlot(node) && !node.isOver)) return send();
  return unlessRefused(refusalOfStrayWrite(sent), () => sendToGate(sent, send));
}

/** For a gate, whose statements can't be stray. */
export function sendToGate<T>(sent: SentStatement, send: () => Promise<T>): Promise<T> {
  if (currentFrame() === undefined) return send();
  return unlessRefused(refusalOfEarlyRelease(sent), () => sendUnlessFirstWrite(sent, send));
}

/** For the COMMIT of an own transaction. If it is refused, the caller must roll back. */
export function commitGuarded<T>(
  sent: Omit<SentStatement, 'statement'>,
  commit: () => Promise<T>,
): Promise<T> {
  return commitUnlessFirstWrite(sent, commit);
}
