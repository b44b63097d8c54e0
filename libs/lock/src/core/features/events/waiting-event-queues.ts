/**
 * Keeps events in order while their handlers wait for locks. Each lock strategy has one queue per key. If the strategy rejects an event's
 * request early, as in an outage, the queue holds back ("parks") that event and all later ones. A queue has three states:
 *
 *     open: its events wait in the strategy ── one is rejected ─► paused: that event and all later ones are parked here
 *       ▲                                                           │
 *       │                                                the store has responded to a probe
 *       │                                                           ▼
 *       └───────────────── none is parked ◄──────────── opening: its events retry, oldest first. A rejection pauses the queue
 *
 * A **probe** is a non-waiting request by the oldest event of a queue. All paused queues share one probe at a time, in rotation. So the
 * load on a store that is down doesn't grow with the number of events or keys. With `redisLock()`, events wait in the strategy until Redis
 * has reconnected.
 */
import type { EventWait } from '../../call/call-spec.js';

/**
 * While the store is down, one waiting event at a time tests whether it is back. This is the first delay between those tests. The delay
 * doubles up to `MAX_PAUSE_MS`, and is reset when an event handler runs again.
 */
const MIN_PAUSE_MS = 50;
const MAX_PAUSE_MS = 1_000;

/**
 * When the store is back after an outage, at most this many of the events that were held back retry in one turn of the event loop. Waking
 * all could block the loop for longer than a `ttl`. Then the first event would lose its lock and stop its key's queue, again and again.
 */
const MAX_WAKES = 100;

/** An event whose lock request is pending in the strategy. */
export interface Attempt {
  readonly wait: EventWait;
  /** Aborts the pending request. */
  readonly controller: AbortController;
}

/**
 * What an event that was held back during an outage does next: request its lock as usual (`ask`), test with a non-waiting request whether
 * the store is back (`probe`), or fail with the error because its time is over.
 */
export type Instruction = 'ask' | 'probe' | Error;

interface Parked {
  readonly wait: EventWait;
  readonly endsAt: number;
  readonly wake: (instruction: Instruction) => void;
}

interface PausedQueue {
  failure: Error;
  readonly parked: Set<Parked>;
  isOpening: boolean;
}

export class EventQueues {
  private readonly attempts = new Map<string, Set<Attempt>>();
  /**
   * The events that are held back during an outage of the store, in one queue per key. The keys take turns in testing whether the store is
   * back, in the order of this map.
   */
  private readonly paused = new Map<string, PausedQueue>();
  /**
   * The events that were held back during an outage of the store, and may now request their locks again. The oldest is last in the list.
   */
  private toWake: Parked[] = [];
  private timer: NodeJS.Timeout | undefined;
  private isProbing = false;
  private nextPause = MIN_PAUSE_MS;

  add(key: string, attempt: Attempt): void {
    this.attempts.getOrInsertComputed(key, () => new Set()).add(attempt);
  }

  delete(key: string, attempt: Attempt): void {
    const attempts = this.attempts.get(key);
    attempts?.delete(attempt);
    if (attempts?.size === 0) this.attempts.delete(key);
  }

  /** Called when the strategy has rejected an event. Aborts the requests of later events for the key, which would otherwise overtake it. */
  pause(key: string, order: number, failure: Error): void {
    this.paused.set(key, { failure, parked: this.paused.get(key)?.parked ?? new Set(), isOpening: false });
    for (const attempt of [...(this.attempts.get(key) ?? [])].reverse()) {
      // The store has rejected one event's lock request, so abort the requests of later events, which would overtake it. Skip earlier
      // events. Also skip events that would not retry, because their handler's own options limit the wait (`isPatient` is false).
      if (!attempt.wait.isPatient || attempt.wait.order <= order) continue;
      this.delete(key, attempt);
      attempt.controller.abort(failure);
    }
    this.planProbe();
  }

  /**
   * Keeps the events for one key in order during an outage: if the store has rejected an earlier event, this event is held back. Resolves
   * to what the event does next. Returns undefined if the event may request its lock at once.
   *
   * An event that gets the instruction 'probe' tests whether the store is back, and must report the result to {@link probed}.
   */
  park(wait: EventWait, endsAt: number): Promise<Instruction> | undefined {
    const queue = this.paused.get(wait.key);
    return queue && new Promise((wake) => queue.parked.add({ wait, endsAt, wake }));
  }

  probed(hasResponded: boolean): void {
    this.isProbing = false;
    if (hasResponded) this.open();
    else this.planProbe();
  }

  /**
   * Called when an event handler's method has begun, which proves that an outage is over. Resets the backoff between the requests that test
   * the store. A granted lock alone is no proof, because the call's transaction may still fail to begin.
   */
  noteSuccess(): void {
    if (this.paused.size === 0) this.nextPause = MIN_PAUSE_MS;
  }

  /** Fails the waiting events for which `isOver` returns true: both those with a pending lock request, and those held back by an outage. */
  interrupt(reason: Error, isOver: (wait: EventWait) => boolean): void {
    for (const attempts of this.attempts.values())
      for (const { wait, controller } of [...attempts].reverse()) if (isOver(wait)) controller.abort(reason);
    this.refuse(({ wait }) => isOver(wait));
    if (this.paused.size === 0) this.open();
  }

  private open(): void {
    clearTimeout(this.timer);
    this.timer = undefined;
    for (const [key, line] of this.paused) {
      if (line.parked.size === 0) this.paused.delete(key);
      else line.isOpening = true;
    }
    this.toWake = this.openingEvents();
    this.wakeSome();
  }

  private wakeSome(): void {
    for (const event of this.toWake.splice(-MAX_WAKES).reverse()) {
      const queue = this.paused.get(event.wait.key);
      if (queue?.isOpening !== true || !queue.parked.delete(event)) continue;
      if (queue.parked.size === 0) this.paused.delete(event.wait.key);
      event.wake('ask');
    }
    // Looks again for events to wake, because new events may have lined up behind the held-back ones meanwhile.
    if (this.toWake.length === 0) this.toWake = this.openingEvents();
    if (this.toWake.length > 0) setImmediate(() => this.wakeSome());
  }

  private openingEvents(): Parked[] {
    return [...this.paused.values()]
      .flatMap(({ isOpening, parked }) => (isOpening ? [...parked] : []))
      .sort((one, other) => other.wait.order - one.wait.order);
  }

  private planProbe(): void {
    if (this.timer !== undefined || this.isProbing || this.paused.size === 0) return;
    this.timer = setTimeout(() => this.probe(), this.nextPause);
    this.nextPause = Math.min(2 * this.nextPause, MAX_PAUSE_MS);
  }

  private probe(): void {
    this.timer = undefined;
    const now = performance.now();
    this.refuse(({ endsAt }) => endsAt <= now);
    const first = [...this.paused].find(([, { isOpening }]) => !isOpening);
    if (first === undefined) return;
    const [key, line] = first;
    // Moves this key to the end of the map, so that another key tests the store next time. The store may fail for this key only.
    this.paused.delete(key);
    this.paused.set(key, line);
    const oldest = [...line.parked].reduce((one, other) => (one.wait.order < other.wait.order ? one : other));
    line.parked.delete(oldest);
    this.isProbing = true;
    oldest.wake('probe');
  }

  /**
   * Gives up on events that are held back during an outage: each event for which `isOver` returns true fails with the store's last error.
   */
  private refuse(isOver: (event: Parked) => boolean): void {
    for (const [key, { parked, failure }] of this.paused) {
      for (const event of parked) {
        if (!isOver(event)) continue;
        parked.delete(event);
        event.wake(failure);
      }
      if (parked.size === 0) this.paused.delete(key);
    }
  }
}
