import { currentFrame, runAt, type Frame } from '../../core/call-tree/frames.js';
import type { Level } from './level.js';

/** The place of statements that have the connection already: those of the library, and those that begin and end a savepoint. */
interface OwnFrame extends Frame {
  readonly isOwn: true;
  readonly savepoint: Level | undefined;
}

export function runAsOwn<T>(work: () => T, savepoint?: Level): T {
  const frame: OwnFrame = { outer: undefined, node: { kind: 'step', isOver: true }, isOwn: true, savepoint };
  return runAt(frame, work);
}

export function ownFrame(): OwnFrame | undefined {
  const frame = currentFrame();
  return frame !== undefined && 'isOwn' in frame ? (frame as OwnFrame) : undefined;
}

/** Whether the running code sends a statement that has the connection, so that the end of its transaction waits for it. */
export function hasConnection(): boolean {
  const node = currentFrame()?.node;
  return ownFrame() !== undefined || (node?.kind === 'step' && !node.isOver);
}
