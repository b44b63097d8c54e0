/**
 * Node keeps a signal of `AbortSignal.any` for as long as it has a listener, and with it all that the listener refers to. A release
 * aborts no signal, so a call that listens would never be collected. It therefore gets a plain signal, unless it borrows a lock:
 * see `signal-cleanup.ts`. Removing the listeners at its end would not do, because un-awaited work can add one later.
 */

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
