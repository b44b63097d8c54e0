/**
 * Node keeps a signal of `AbortSignal.any` for as long as it has a listener, and with it all that the listener refers to. A release
 * aborts no signal, so a call that listens would never be collected. The application therefore listens to a plain signal.
 */
import { getEventListeners } from 'node:events';
import { Logger } from '../../contracts/logger.js';
import type { Granted } from '../tree/hold.js';

/** Keeps a follower for as long as the application keeps its signal. */
const followers = new WeakMap<AbortSignal, AbortController>();
const collected = new FinalizationRegistry<() => void>((stopListening) => stopListening());

/** A controller that aborts with the combined signal. That signal doesn't keep it in memory, so the caller must. */
export function weakFollowerOf(combined: AbortSignal): AbortController {
  const follower = new AbortController();
  if (combined.aborted) {
    follower.abort(combined.reason);
    return follower;
  }
  const reference = new WeakRef(follower);
  const stopListening = (): void => combined.removeEventListener('abort', abort);
  const abort = (): void => {
    stopListening();
    // The stack of the reason may refer to the call, which the registry would then keep.
    collected.unregister(reference);
    reference.deref()?.abort(combined.reason);
  };
  combined.addEventListener('abort', abort);
  followers.set(follower.signal, follower);
  collected.register(follower, stopListening, reference);
  return follower;
}

const MAX_KEPT_CALLS = 8;
const keptByLock = new WeakMap<Granted, readonly AbortController[]>();
const warned = new Set<string>();

/**
 * Called when a call that has borrowed a lock is done. It may have left a listener that ends a subscription at the loss of that lock.
 * Only a few calls are kept for that, because a leader can make millions.
 */
export function keepListeners(lock: Granted, follower: AbortController, label: string): void {
  if (!isHeard(follower)) return;
  const kept = keptByLock.get(lock)?.filter(isHeard) ?? [];
  if (kept.length < MAX_KEPT_CALLS) return void keptByLock.set(lock, [...kept, follower]);
  if (warned.has(label)) return;
  warned.add(label);
  new Logger('DistributedLock').warn(
    `${label} has ended with a listener on its lease.signal, as have ${MAX_KEPT_CALLS} other calls that borrowed the same lock. ` +
      'That listener may miss a later loss. If it must outlast the call, add it to the signal of the outer lease.',
  );
}

function isHeard({ signal }: AbortController): boolean {
  return !signal.aborted && getEventListeners(signal, 'abort').length > 0;
}
