/**
 * Prevents a memory leak through `lease.signal`. Node keeps a signal of `AbortSignal.any` in memory for as long as it has a listener,
 * together with everything that the listener refers to. A release aborts no signal, so a call with a listener would never be garbage
 * collected. The call therefore gets a plain signal that follows the combined one, unless it borrows a lock: see `abort-listener-cleanup.ts`.
 * Removing the listeners when the call ends would not be enough, because un-awaited work can add a listener later.
 */

/** Keeps each controller of {@link weakFollowerOf} in memory for as long as the application keeps that controller's signal. */
const followers = new WeakMap<AbortSignal, AbortController>();
const collected = new FinalizationRegistry<() => void>((stopListening) => stopListening());

/**
 * Returns a controller that aborts when `combined` aborts. `combined` refers to the controller only weakly, so the caller must keep a
 * reference to it.
 */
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
    // Removes the entry from the `FinalizationRegistry`. The stack trace of the abort reason may refer to the locked call, which the
    // registry would otherwise keep in memory.
    collected.unregister(reference);
    reference.deref()?.abort(combined.reason);
  };
  combined.addEventListener('abort', abort);
  followers.set(follower.signal, follower);
  collected.register(follower, stopListening, reference);
  return follower;
}
