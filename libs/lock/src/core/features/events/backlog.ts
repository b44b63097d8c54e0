/**
 * Keeps the events that wait for a lock from exhausting the heap. An event handler may wait for minutes, so events can pile up. A new event
 * never pushes out an older one.
 *
 *     the heap    a new event
 *     has room    waits as long as it may
 *     is full     gets one non-waiting try, because its key may be free. It is dropped at once if it would overtake an earlier
 *                 event for one of its keys, or if too many tries are under way
 *
 * The heap counts as full once the process has used about two thirds of what was free when events began to pile up.
 *
 * In a full heap, the handlers of message brokers still have a reserve, so that a flood of other events leaves room for prefetched
 * messages. Each handler has an equal part: 1,024 events with four handlers and a heap limit of 512 MB. A handler that floods the heap
 * itself can't use its part. That is so if:
 *
 * - most of the events that came while the heap filled are its own, or
 * - it has too many of all waiting events: half with one handler, a quarter with two, an eighth with four.
 *
 * Two cases are not covered. Buffers are outside the heap, so they can fill the machine's memory unnoticed. Very large events can exhaust a
 * small heap, such as 2 MB each in 128 MB.
 */
import type { LockOptions } from '../../../contracts/options/lock-options.js';
import { storedKey } from '../../../contracts/keys/stored-key.js';
import { FILLING_SHARE, FreeHeap, MIN_MEASURED_EVENTS } from '../../execution/heap-monitor.js';
import type { CallSpec } from '../../call/call-spec.js';

/**
 * The size of the message brokers' reserve, in events per MB of the heap limit. A waiting event takes about
 * 12 KB.
 */
const RESERVE_PER_MB = 8;

/**
 * At most this many tries run at a time. Each takes as much memory as a waiting event, and lasts for seconds
 * if the store doesn't respond.
 */
const MAX_TRIES = 300;

/** Each lock takes 2 to 4 KB once it is granted, and after an outage all locks are granted at once. */
const MB_PER_GRANT = 4 / 1_024;

export type Admission = 'enough' | 'one try' | 'none';

export class Backlog {
  size = 0;
  /** The number of waiting events for each handler of a message broker, by the handler's label. */
  private readonly ofBrokers = new Map<string, number>();
  /**
   * How many events were waiting for locks just before the heap began to fill: in total (`size`), and per handler of a message broker
   * (`ofBrokers`). A handler whose number has grown a lot since then is the one that is filling the heap.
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
    const isFull = this.heap.isFull(share, this.ofKeys.size * MB_PER_GRANT);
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
