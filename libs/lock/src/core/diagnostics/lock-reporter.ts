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

/** Tells what happens to one lock of one call: by events, and in the list of running calls. */
export class LockReporter implements HoldListener {
  readonly event: LockEvent;
  private hold: Hold | undefined;
  private isLossTold = false;
  private stopListening: (() => void) | undefined;

  constructor(
    private readonly events: LockEvents,
    private readonly calls: LockTracker,
    readonly running: TrackedLock,
    key: CallKey,
  ) {
    this.event = typedEventOf(running, key);
    events.emit('waiting', this.event);
  }

  taken(hold: Hold): void {
    const { running, events } = this;
    const { lease } = hold.granted;
    this.hold = running.hold = hold;
    hold.listener = this;
    this.calls.taken(running, lease);
    if (!events.hears('acquired')) return;
    events.emit('acquired', {
      ...this.event,
      waited: running.takenAt - running.startedAt,
      token: lease.token,
    });
  }

  /** @param later - the wait for a later key, if that is where the call was refused: see `multi-key-waits.ts` */
  refused(error: unknown, runsWithout: boolean, later?: KeyWait): void {
    const { events } = this;
    const running = later?.running ?? this.running;
    const event = later === undefined ? this.event : typedEventOf(running, later.key);
    if (later !== undefined) this.calls.pause(this.running);
    this.calls.refused(running, error);
    if (error instanceof LockBusyError) {
      replaceAdvice(error, adviceOnBusy(error, running, this.calls.acquired));
      // The wait for a later key may have begun before its request: see `multi-key-waits.ts`.
      const { pausedAt, startedAt } = running;
      events.emit('busy', { ...event, waited: pausedAt > 0 ? performance.now() - startedAt : error.waited });
    }
    if (error instanceof LockUnavailableError)
      events.emit('unavailable', { ...event, error, running: runsWithout });
  }

  /** Called when the call has all its locks. Tells a loss when it happens, if {@link isLossHeard}. Otherwise the release tells it. */
  listen(): void {
    this.running.work = this.hold?.owner;
    if (this.hold === undefined || !isLossHeard(this.events, this.hold)) return;
    const tell = (): void => this.tellLoss();
    const { signals } = this.hold;
    tell(); // one of several locks can be lost while the call waits for the next
    for (const signal of signals) signal.addEventListener('abort', tell);
    this.stopListening = () => signals.forEach((signal) => signal.removeEventListener('abort', tell));
  }

  ended(failure?: { readonly error: unknown }): void {
    const { event, events, running } = this;
    const isLost = this.hold?.isLost === true;
    if (failure !== undefined) events.emit('releaseFailed', { ...event, ...failure });
    this.stopListening?.();
    this.calls.ended(running, isLost);
    if (isLost) this.tellLoss();
    if (this.isLossTold || failure !== undefined || !events.hears('released')) return;
    events.emit('released', { ...event, held: performance.now() - running.takenAt });
  }

  private tellLoss(): void {
    const lost = this.hold?.signals.find(({ aborted }) => aborted);
    if (lost === undefined) return;
    this.hold?.granted.lease.noteLoss?.();
    if (this.isLossTold) return;
    this.isLossTold = true;
    this.events.emit('lost', { ...this.event, error: lost.reason });
  }
}

/** The event of a wait, with its key as the application has written it. */
function typedEventOf({ facts }: TrackedLock, { key, typed }: CallKey): LockEvent {
  return typed === key ? facts.event : { ...facts.event, key: typed };
}

/** Whether the loss of a lock has a listener. Without one, the lock's signals need not be made. */
export function isLossHeard(events: LockEvents, { granted }: Hold): boolean {
  return granted.lease.noteLoss !== undefined || events.hears('lost');
}
