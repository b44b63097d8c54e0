/** Logs the calls and `afterCommit()` callbacks that the shutdown cuts off. `features/events/dropped-event-log.ts` logs the dropped events. */
import { RAISE_SHUTDOWN_TIMEOUT } from '../../contracts/lock-loss-advice.js';
import { Logger } from '../../utils/logger.js';
import type { FollowUps } from '../call-tree/after-commit-follow-ups.js';
import { keyList } from '../features/events/dropped-event-log.js';
import type { CallList } from '../diagnostics/lock-tracker.js';

/**
 * Logs the calls that the shutdown rejects while they wait for a lock. Their errors may otherwise go unnoticed, as with a command that a
 * CQRS saga has sent. Calls that began to wait after `until` are left out, because they will retry.
 */
export function warnOfWaiters(waiting: CallList, until: number): void {
  const keysByLabel = new Map<string, string[]>();
  for (let call = waiting.first; call !== undefined && call.since <= until; call = call.next) {
    if (call.keyRequest.wait !== undefined) continue;
    const { label, key } = call.keyRequest.event;
    if (!keysByLabel.has(label)) keysByLabel.set(label, []);
    keysByLabel.get(label)?.push(key);
  }
  for (const [label, keys] of keysByLabel) {
    new Logger('DistributedLock').warn(
      `The shutdown refuses ${keys.length} waiting call${keys.length === 1 ? '' : 's'} of ${label}, for ` +
        `${keyList(new Set(keys))}. ${keys.length === 1 ? 'Its method has' : 'Their methods have'} not run. A ` +
        'caller gets LockShutdownError, and can try again on another server, or after the restart.',
    );
  }
}

/** Logs the calls that still hold locks when the stores close, because the process may end before these calls can report their loss. */
export function warnOfHolders(holding: CallList): void {
  const labels = new Set<string>();
  for (let call = holding.first; call !== undefined; call = call.next) {
    // A call that has ended stays in the list until the store confirms its release.
    if (!call.isLost && call.hold?.isEnded !== true) labels.add(call.keyRequest.event.label);
  }
  if (labels.size === 0) return;
  new Logger('DistributedLock').warn(
    `The shutdown ends the locks of ${[...labels].join(', ')}, although the work under those locks is still running. ` +
      `${RAISE_SHUTDOWN_TIMEOUT}. Or stop the work in onModuleDestroy().`,
  );
}

/** Stops waiting for the unfinished `afterCommit()` callbacks whose transactions have ended, and logs why they are unfinished. */
export function abandonFollowUps(followUps: FollowUps): void {
  warnOfFollowUps(
    followUps.abandon(({ isWaiting }) => isWaiting),
    'It has not begun, because it waits for the release of its outermost lock. In a job, act after each awaited step instead. ' +
      "Or run the step in outsideLocks(), unless it needs the job's key.",
  );
  warnOfFollowUps(
    followUps.abandon(),
    'Make the work shorter, or raise shutdownTimeout in LockModule.forRoot(). If the work must happen, store it as a row in the ' +
      "method's transaction, and let a job do it: see docs/guides/outbox.md.",
  );
}

/**
 * Warns that the shutdown is giving up on unfinished `afterCommit()` callbacks.
 *
 * @param counts - the number of those callbacks per method
 */
function warnOfFollowUps(counts: ReadonlyMap<string, number>, advice: string): void {
  if (counts.size === 0) return;
  const methods = [...counts]
    .map(([label, count]) => `${count} ${count === 1 ? 'callback' : 'callbacks'} of ${label}`)
    .join(', ');
  new Logger('DistributedLock').warn(
    `The shutdown abandons unfinished work of afterCommit(): ${methods}. That work is lost if the process ends now. ${advice}`,
  );
}
