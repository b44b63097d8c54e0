/** Cancels the waits for locks inside an HTTP request when its client disconnects, so that no work begins for a client that is gone. */
import { setMaxListeners } from 'node:events';
import { currentFrame, runInside, type TreeNode } from '../call-tree/frames.js';
import type { CallSpec } from '../call/call-spec.js';

/** Returns the signal of an HTTP request, or undefined once the request has ended. */
type WaitSignal = () => AbortSignal | undefined;

/**
 * Represents an HTTP request in the library's async context. When the request's signal aborts, the calls inside the request stop waiting
 * for their locks.
 */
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
 * Runs work in which each wait for a lock rejects with the signal's reason when the signal aborts. Locks that are already held stay held.
 * The interceptor passes a signal that aborts when the client disconnects. `waitSignal` is called again for each wait, because a timer that
 * a request has started may outlive the request.
 */
export function withWaitSignal<T>(waitSignal: WaitSignal, work: () => T): T {
  return runInside(new RequestNode(waitSignal), work);
}

/**
 * The signal that cancels a call's wait for its locks: the call's own signal, combined with those of the HTTP requests around it.
 *
 * A nested call ignores the requests' signals, because its caller has begun and must finish. An event handler ignores them too, because the
 * event has happened even if the client disconnects.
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
    // Any number of calls may listen to one request's signal, and Node warns of a leak from eleven listeners on.
    setMaxListeners(0, signal);
    all = all === undefined ? signal : AbortSignal.any([all, signal]);
  }
  return all;
}
