/**
 * Prevents a memory leak through `lease.signal`. A call may combine several signals with `AbortSignal.any`. Node keeps such a signal in
 * memory for as long as it has a listener and has not aborted, and a normal release aborts nothing. So the application gets a plain signal
 * instead, which follows the combined one and can be garbage collected.
 *
 * Removing the listeners when the call ends would not be enough, because un-awaited work can add one later. Nested calls that reuse an
 * outer lock are handled in `abort-listener-cleanup.ts`.
 */

/** Keeps each controller of {@link weakFollowerOf} in memory for as long as the application keeps that controller's signal. */
const followers = new WeakMap<AbortSignal, AbortController>();
const collected = new FinalizationRegistry<() => void>((stopListening) => stopListening());

/**
 * Returns a controller that aborts when `combined` aborts, and that `combined` doesn't keep in memory. Whoever uses the controller must
 * keep a reference to it, or it is garbage collected.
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
    // After the abort, no cleanup is needed. Unregistering also prevents a leak: the `FinalizationRegistry` keeps the abort reason in
    // memory, and that error's stack trace may refer to the locked call.
    collected.unregister(reference);
    reference.deref()?.abort(combined.reason);
  };
  combined.addEventListener('abort', abort);
  followers.set(follower.signal, follower);
  collected.register(follower, stopListening, reference);
  return follower;
}
