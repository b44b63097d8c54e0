/**
 * Counts the waiting events, and keeps them from exhausting the heap. A new event never pushes out an older one.
 *
 *     the heap    a new event
 *     has room    waits as long as it may
 *     is full     gets one non-waiting try, because its key may be free. It is dropped at once if it would overtake an earlier
 *                 event for one of its keys, or if too many tries are under way
 *
 * Each handler of a message broker has an equal part of a reserve, so that a flood of other events leaves room for the broker's prefetched
 * messages. In a full heap, a handler loses its part if it has most of the events that came while the heap filled. A handler also loses its
 * part if its share of all waiting events reaches one half divided by the number of those handlers, so one eighth with four handlers. With
 * a heap limit of 512 MB, each of four handlers has room for 1,024 events.
 *
 * Buffers are outside the heap, so they can fill the machine's memory unnoticed. Very large events can also exhaust a small heap, such as 2
 * MB each in 128 MB.
 *
 * The heap counts as full once the process has used about two thirds of what was free when the backlog began.
 */
import type { LockOptions } from '../../../contracts/options/lock-options.js';
import { storedKey } from '../../../contracts/keys/stored-key.js';
import { FILLING_SHARE, FreeHeap, FULL_SHARE } from '../../execution/heap-monitor.js';
import type { CallSpec } from '../../call/call-spec.js';

/**
 * How many more events the handlers of message brokers may keep waiting when the heap is full, per MB of the heap limit. A waiting event
 * takes about 12 KB.
 */
const RESERVE_PER_MB = 8;

/**
 * When the heap is full, a new event may only request its lock once, without waiting. This is the most such requests at a time. Each takes
 * as much memory as a waiting event, and lasts for seconds if the store doesn't respond.
 */
const MAX_TRIES = 300;

/** With fewer waiting events than this, the heap is not measured. */
const MIN_MEASURED_EVENTS = 20;

/**
 * The fraction of the free heap that the waiting events may use, counting the memory that their locks will need. When a store recovers from
 * an outage, all waiting keys get their locks at once, which takes 2 to 4 KB more per key. V8 ends a process that keeps collecting garbage
 * in a heap which is four fifths full.
 */
const FULL_WITH_GRANTS = 3 / 4;
const MB_PER_GRANT = 4 / 1_024;

export type Admission = 'enough' | 'one try' | 'none';

export class Backlog {
  size = 0;
  /** The number of waiting events for each handler of a message broker, by the handler's label. */
  private readonly ofBrokers = new Map<string, number>();
  /**
   * The numbers of waiting events (`size` and `ofBrokers`) from just before the heap began to fill. They show which handler has caused the
   * growth since.
   */
  private before = { size: 0, ofBrokers: new Map<string, number>() };
  /** The number of waiting events for each normalized key. */
  private readonly ofKeys = new Map<string, number>();
  private tries = 0;
  private readonly heap = new FreeHeap();

  constructor(private readonly defaults: LockOptions | undefined) {}

  count(call: CallSpec, admission: Admission, change: 1 | -1): void {
    const { label, eventSource } = call;
    for (const key of this.keysOf(call)) {
      const count = (this.ofKeys.get(key) ?? 0) + change;
      if (count === 0) this.ofKeys.delete(key);
      else this.ofKeys.set(key, count);
    }
    if (admission === 'one try') this.tries += change;
    this.size += change;
    if (eventSource === 'broker') this.ofBrokers.set(label, (this.ofBrokers.get(label) ?? 0) + change);
    if (this.size < MIN_MEASURED_EVENTS) this.heap.reset();
  }

  admissionFor(call: CallSpec): Admission {
    const { size, ofBrokers } = this;
    const share = size < MIN_MEASURED_EVENTS ? 0 : this.heap.usedShare();
    if (share < FILLING_SHARE) this.before = { size, ofBrokers: new Map(ofBrokers) };
    const grants = (this.ofKeys.size * MB_PER_GRANT) / this.heap.size;
    const isFull = share > FULL_SHARE || share + grants > FULL_WITH_GRANTS;
    if (!isFull || (call.eventSource === 'broker' && this.hasReserve(call.label))) return 'enough';
    return this.tries < MAX_TRIES && !this.keysOf(call).some((key) => this.ofKeys.has(key))
      ? 'one try'
      : 'none';
  }

  private hasReserve(label: string): boolean {
    const { size, ofBrokers, before } = this;
    const own = ofBrokers.get(label) ?? 0;
    if (own * ofBrokers.size >= RESERVE_PER_MB * this.heap.limit) return false;
    const ownSince = own - (before.ofBrokers.get(label) ?? 0);
    return own * ofBrokers.size < size / 2 && ownSince < (size - before.size + MIN_MEASURED_EVENTS) / 2;
  }

  private keysOf({ keys, options }: CallSpec): readonly string[] {
    const { normalize = this.defaults?.normalize } = options;
    return keys.map((key) => storedKey(key, { normalize }));
  }
}
