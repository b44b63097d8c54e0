/**
 * A startup check for event handlers with several `@DistributedLock` decorators. An event handler waits minutes for its lock, so that the
 * event is not lost. But only the top decorator gets that long wait. A lower one times out like an ordinary call, and drops the event.
 *
 * A long wait in a lower decorator has its own risk: the upper lock stays held meanwhile, and the handler starts even if that lock was
 * lost.
 */
import { resolveLockOptions, type LockDefaults } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { lockedMethodsOf, type LockedMethod } from './locked-method-registry.js';
import { EVENT_WAIT_MS, limitsWait } from '../features/events/event-waits.js';

/**
 * Checks at startup the event handlers that have several `@DistributedLock` decorators. Only the top decorator gets an event handler's long
 * wait, so a lower one could drop events.
 *
 * @throws {LockConfigurationError} a handler's lower lock would time out sooner than the top one, although its options don't limit the
 *   wait.
 */
export function checkLowerLocks(
  owner: object,
  handlers: ReadonlySet<LockedMethod>,
  defaults: LockDefaults | undefined,
): void {
  const { waitTime, normalize } = resolveLockOptions({}, defaults);
  // Decorators run from the bottom up, so the list has each method's lowest decorator first.
  const locks = lockedMethodsOf(owner).filter((lock) => handlers.has(lock));
  const impatient = locks.find((lower, index) => {
    const { propertyKey, template, options } = lower;
    const above = locks.slice(index + 1).filter((lock) => lock.propertyKey === propertyKey);
    const top = above.at(-1)?.options;
    const alike = above.filter(
      (lock) => (lock.options.normalize ?? normalize) === (options.normalize ?? normalize),
    );
    const held = alike.flatMap((lock) => lock.template?.split(', ') ?? []);
    const isReentrant =
      template?.split(', ').every((key) => held.includes(key)) ??
      alike.some((upper) => repeatsFunction(lower, upper));
    if (top === undefined || isReentrant || limitsWait(options)) return false;
    return (limitsWait(top) ? (top.waitTime ?? 0) : EVENT_WAIT_MS) > waitTime;
  });
  if (impatient === undefined) return;
  throw new LockConfigurationError(
    `${impatient.label} would drop events: an event handler waits long only for its top @DistributedLock, and a lower ` +
      `one gives up after ${waitTime} ms. Put all keys into one decorator: @DistributedLock(['first-key', ` +
      "'second-key']). Or give each lower decorator a long waitTime, such as { waitTime: '10m' }. The upper lock stays " +
      'held during that wait.',
  );
}

/** Whether two decorators take the same locks, because they have the same key function and the same strategy. */
function repeatsFunction({ keyFunction, options }: LockedMethod, upper: LockedMethod): boolean {
  return (
    keyFunction !== undefined &&
    keyFunction === upper.keyFunction &&
    options.strategy === upper.options.strategy
  );
}
