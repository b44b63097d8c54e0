/**
 * Marks **internal statements** in the async context: the library's own statements, and those with which a database client begins and ends
 * a savepoint. They pass the same patched methods as the application's queries, which wait in a queue for the transaction's connection.
 * Internal statements already have the connection, so they must skip that queue.
 */
import { currentFrame, runAt, type Frame } from '../../core/call-tree/frames.js';
import type { Level } from './transaction-level.js';

/**
 * The entry of the async context that marks statements as the library's own, so that they aren't queued. `savepoint` is set if the
 * statements begin or end that savepoint.
 */
interface InternalFrame extends Frame {
  readonly isOwn: true;
  readonly savepoint: Level | undefined;
}

export function runAsInternal<T>(work: () => T, savepoint?: Level): T {
  const frame: InternalFrame = {
    outer: undefined,
    node: { kind: 'step', isOver: true },
    isOwn: true,
    savepoint,
  };
  return runAt(frame, work);
}

export function internalFrame(): InternalFrame | undefined {
  const frame = currentFrame();
  return frame !== undefined && 'isOwn' in frame ? (frame as InternalFrame) : undefined;
}

/**
 * Whether the running code was started by a statement that is using the transaction's connection right now, as an ORM's query hook is. The
 * statement waits for that code, so the transaction can't end before the code does.
 */
export function hasConnection(): boolean {
  const node = currentFrame()?.node;
  return internalFrame() !== undefined || (node?.kind === 'step' && !node.isOver);
}
