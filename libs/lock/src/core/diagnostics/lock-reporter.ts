import { LockBusyError, LockUnavailableError, replaceAdvice } from '../../contracts/lock-error.js';
import type { LockEvent, LockEvents } from '../../contracts/lock-events.js';
import type { Hold, HoldListener } from '../call-tree/hold.js';
import type { CallKey } from '../call/call-keys.js';
import type { TrackedLock, LockTracker } from './lock-tracker.js';
import { adviceOnBusy } from './wait-advice.js';

/** A call's wait for one of its keys. */
interface KeyWait {
  readonly key: CallKey;
  readonly running: TrackedLock;
}

/** Reports what happens to one lock of one call: it emits the lock events, such as `acquired` and `lost`, and updates the `LockTracker`. */
export class LockReporter implements HoldListener {
  readonly event: LockEvent;
  private hold: Hold | undefined;
  private isLossReported = false;
  private stopListening: (() => void) | undefined;

  constructor(
    private readonly events: LockEvents,
    private readonly calls: LockTracker,
    readonly tracked: TrackedLock,
    key: CallKey,
  ) {
    this.event = typedEventOf(tracked, key);
    events.emit('waiting', this.event);
  }

  taken(hold: Hold): void {
    const { tracked, events } = this;
    const { lease } = hold.granted;
    this.hold = tracked.hold = hold;
    hold.listener = this;
    this.calls.taken(tracked, lease);
    if (!events.hears('acquired')) return;
    events.emit('acquired', {
      ...this.event,
      waited: tracked.takenAt - tracked.startedAt,
      token: lease.token,
    });
  }

  /**
   * Reports that the call did not get the lock.
   *
   * @param later - the key that actually failed, if it is not this reporter's key. `typeormLock()` waits for several keys in one request:
   *   see `multi-key-waits.ts`.
   */
  refused(error: unknown, runsWithout: boolean, later?: KeyWait): void {
    const { events } = this;
    const running = later?.running ?? this.tracked;
    const event = later === undefined ? this.event : typedEventOf(running, later.key);
    if (later !== undefined) this.calls.pause(this.tracked);
    this.calls.refused(running, error);
    if (error instanceof LockBusyError) {
      replaceAdvice(error, adviceOnBusy(error, running, this.calls.acquired));
      // The `busy` event reports the total time that the call has waited for this key. Normally the error has that time. But a call with
      // several keys may have waited for this key in several stretches (`pausedAt`), and the error covers only the last stretch.
      const { pausedAt, startedAt } = running;
      events.emit('busy', { ...event, waited: pausedAt > 0 ? performance.now() - startedAt : error.waited });
    }
    if (error instanceof LockUnavailableError)
      events.emit('unavailable', { ...event, error, running: runsWithout });
  }

  /**
   * Starts watching for a loss of the lock, once the call has all its locks. If nothing needs to learn of a loss at once, no listener is
   * added, and a loss is reported at the release: see {@link hasLossListener}.
   */
  listen(): void {
    this.tracked.work = this.hold?.owner;
    if (this.hold === undefined || !hasLossListener(this.events, this.hold)) return;
    const tell = (): void => this.reportLoss();
    const { signals } = this.hold;
    tell(); // the lock may have been lost already, while the call waited for its next key
    for (const signal of signals) signal.addEventListener('abort', tell);
    this.stopListening = () => signals.forEach((signal) => signal.removeEventListener('abort', tell));
  }

  ended(failure?: { readonly error: unknown }): void {
    const { event, events, tracked } = this;
    const isLost = this.hold?.isLost === true;
    if (failure !== undefined) events.emit('releaseFailed', { ...event, ...failure });
    this.stopListening?.();
    this.calls.ended(tracked, isLost);
    if (isLost) this.reportLoss();
    if (this.isLossReported || failure !== undefined || !events.hears('released')) return;
    events.emit('released', { ...event, held: performance.now() - tracked.takenAt });
  }

  private reportLoss(): void {
    const lost = this.hold?.signals.find(({ aborted }) => aborted);
    if (lost === undefined) return;
    this.hold?.granted.lease.noteLoss?.();
    if (this.isLossReported) return;
    this.isLossReported = true;
    this.events.emit('lost', { ...this.event, error: lost.reason });
  }
}

/** Returns the data for the lock events of a waiting call. Its key is spelled as the application wrote it, and not normalized. */
function typedEventOf({ keyRequest }: TrackedLock, { key, typed }: CallKey): LockEvent {
  return typed === key ? keyRequest.event : { ...keyRequest.event, key: typed };
}

/** Whether anything wants to be told at once when the lock is lost. If nothing does, the lock's abort signals need not be created. */
export function hasLossListener(events: LockEvents, { granted }: Hold): boolean {
  return granted.lease.noteLoss !== undefined || events.hears('lost');
}
