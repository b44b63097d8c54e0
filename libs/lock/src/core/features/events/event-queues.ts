/**
 * The waiting events of one strategy, in one **line** per key. A line keeps their order when the strategy refuses them too early,
 * as it does in an outage.
 *
 *     open: its events wait in the strategy ── one is refused ──► paused: that event and all later ones are parked here
 *       ▲                                                           │
 *       │                                                the store has answered a probe
 *       │                                                           ▼
 *       └───────────────── none is parked ◄──────────── opening: its events ask again, oldest first. A refusal pauses it
 *
 * A **probe** is a non-waiting request of the oldest event of a line. All paused lines share one probe at a time, in rotation. So
 * the load on a store that is down doesn't grow with the number of events or keys. With `redisLock()`, events wait in the strategy
 * until Redis has reconnected.
 */
import type { EventWait } from '../../call/call-spec.js';

/** The pause before a probe. It doubles until the method of an event begins. */
const MIN_PAUSE_MS = 50;
const MAX_PAUSE_MS = 1_000;

/**
 * The most events that ask again before the event loop goes on. A whole backlog could block it for longer than a `ttl`. Then the
 * first event would lose its lock and pause the line, again and again.
 */
const MAX_WAKES = 100;

/** An event that waits in the strategy. */
export interface Attempt {
  readonly wait: EventWait;
  /** Ends the wait in the strategy. */
  readonly controller: AbortController;
}

/** What a parked event does next. With an error, its time is over. */
export type Instruction = 'ask' | 'probe' | Error;

interface Parked {
  readonly wait: EventWait;
  readonly endsAt: number;
  readonly wake: (instruction: Instruction) => void;
}

interface PausedLine {
  failure: Error;
  readonly parked: Set<Parked>;
  isOpening: boolean;
}

export class EventQueues {
  private readonly attempts = new Map<string, Set<Attempt>>();
  /** The line of the next probe comes first. */
  private readonly paused = new Map<string, PausedLine>();
  /** The events of opening lines, with the oldest last. */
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

  /** An event was refused. Later ones leave the strategy, because they would overtake it. */
  pause(key: string, order: number, failure: Error): void {
    this.paused.set(key, { failure, parked: this.paused.get(key)?.parked ?? new Set(), isOpening: false });
    for (const attempt of [...(this.attempts.get(key) ?? [])].reverse()) {
      // An event with a limit of its own is never parked, so nothing may take it out of the strategy.
      if (!attempt.wait.isPatient || attempt.wait.order <= order) continue;
      this.delete(key, attempt);
      attempt.controller.abort(failure);
    }
    this.planProbe();
  }

  /** Waits while the line is paused. Undefined if it is open. The instruction 'probe' must be answered by {@link probed}. */
  park(wait: EventWait, endsAt: number): Promise<Instruction> | undefined {
    const line = this.paused.get(wait.key);
    return line && new Promise((wake) => line.parked.add({ wait, endsAt, wake }));
  }

  probed(isAnswered: boolean): void {
    this.isProbing = false;
    if (isAnswered) this.open();
    else this.planProbe();
  }

  /** The method of an event has begun. A grant alone proves less, because its transaction may still fail to begin. */
  noteSuccess(): void {
    if (this.paused.size === 0) this.nextPause = MIN_PAUSE_MS;
  }

  /** Refuses events, whether they are in the strategy or parked. */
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
      const line = this.paused.get(event.wait.key);
      if (line?.isOpening !== true || !line.parked.delete(event)) continue;
      if (line.parked.size === 0) this.paused.delete(event.wait.key);
      event.wake('ask');
    }
    // More may have been parked meanwhile.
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
    // To the end, because the store may fail for this key only.
    this.paused.delete(key);
    this.paused.set(key, line);
    const oldest = [...line.parked].reduce((one, other) => (one.wait.order < other.wait.order ? one : other));
    line.parked.delete(oldest);
    this.isProbing = true;
    oldest.wake('probe');
  }

  /** Refuses parked events, and forgets empty lines. */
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
