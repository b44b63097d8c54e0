import { setMaxListeners } from 'node:events';
import { currentFrame, runInside, type TreeNode } from '../call-tree/frames.js';
import type { CallSpec } from '../call/call-spec.js';

/** Returns nothing once the request has ended. */
type WaitSignal = () => AbortSignal | undefined;

/** A request, whose signal ends the waiting for every lock that is wanted inside it. */
class RequestNode implements TreeNode {
  readonly kind = 'request';

  constructor(readonly waitSignal: WaitSignal) {}

  get isOver(): boolean {
    return this.waitSignal() === undefined;
  }
}

function isRequest(node: TreeNode): node is RequestNode {
  return node.kind === 'request';
}

/**
 * Runs work in which every wait for a lock rejects with the signal's reason when the signal aborts. Locks that are held stay.
 * The interceptor passes the signal of a client that hung up. A timer that a request started may outlive it, so the signal is
 * asked for at each wait.
 */
export function withWaitSignal<T>(waitSignal: WaitSignal, work: () => T): T {
  return runInside(new RequestNode(waitSignal), work);
}

/**
 * The signal that ends a call's wait: its own, and those of the requests around it. A nested call gets none of those, because its caller
 * has begun and must finish. Nor does an event, because it has happened even if the client hangs up.
 */
export function waitSignalOf({
  signal: own,
  eventSource,
}: Pick<CallSpec, 'signal' | 'eventSource'>): AbortSignal | undefined {
  if (eventSource !== undefined) return own;
  let all = own;
  for (let frame = currentFrame(); frame !== undefined; frame = frame.outer) {
    if (frame.node.kind === 'call' || frame.node.kind === 'ended call') break;
    const signal = isRequest(frame.node) ? frame.node.waitSignal() : undefined;
    if (signal === undefined) continue;
    // Any number of locks may wait for one request, and Node warns of a leak from eleven listeners on.
    setMaxListeners(0, signal);
    all = all === undefined ? signal : AbortSignal.any([all, signal]);
  }
  return all;
}
