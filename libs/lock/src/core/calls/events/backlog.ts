/**
 * Counts the waiting events, and keeps them within about half of the heap. A new event never pushes out an older one.
 *
 *     waiting events         a new event
 *     below the bound        waits as long as it may
 *     up to twice as many    waits for the usual `waitTime`
 *     more, or a full heap   is dropped at once, because a fast stream fills the heap even within `waitTime`
 *
 * The handlers of brokers each have an equal part of a reserve, so a flood of other events leaves room for a prefetch count.
 * In a full heap, a handler loses its part if it has most of the events, or most of those that came while the heap filled.
 */
import { getHeapSpaceStatistics, getHeapStatistics } from 'node:v8';
import type { LockCall } from '../lock-call.js';

const MB = 2 ** 20;

/** Events per MB of the heap's limit. A waiting event takes about 12 KB. */
const BOUND_PER_MB = 20;
const RESERVE_PER_MB = 8;

/** A shorter backlog is not worth a look at the heap. */
const MIN_MEASURED_EVENTS = 20;

/** Shares of the heap that was free before the backlog. V8 collects before garbage alone takes half. */
const FILLING = 1 / 3;
const FULL = 2 / 3;

export type Room = 'enough' | 'little' | 'none';

export class Backlog {
  size = 0;
  /** The number of waiting events per handler of a broker. */
  private readonly ofBrokers = new Map<string, number>();
  /** The same two numbers, from just before the heap began to fill. */
  private before = { size: 0, ofBrokers: new Map<string, number>() };
  /** The least use of the heap since the backlog began, in MB. */
  private leastUsed = Infinity;
  private readonly heapLimit = heapLimit();

  count({ label, eventSource }: LockCall, change: 1 | -1): void {
    this.size += change;
    if (eventSource === 'broker') this.ofBrokers.set(label, (this.ofBrokers.get(label) ?? 0) + change);
    if (this.size < MIN_MEASURED_EVENTS) this.leastUsed = Infinity;
  }

  roomFor({ label, eventSource }: LockCall): Room {
    const { size, ofBrokers, heapLimit } = this;
    const share = size < MIN_MEASURED_EVENTS ? 0 : this.usedShare();
    if (share < FILLING) this.before = { size, ofBrokers: new Map(ofBrokers) };
    const isFull = share > FULL;
    if (eventSource === 'broker' && this.hasReserve(label, isFull)) return 'enough';
    if (isFull || size >= 2 * BOUND_PER_MB * heapLimit) return 'none';
    return size < BOUND_PER_MB * heapLimit ? 'enough' : 'little';
  }

  private hasReserve(label: string, isFull: boolean): boolean {
    const { size, ofBrokers, before } = this;
    const own = ofBrokers.get(label) ?? 0;
    if (own * ofBrokers.size >= RESERVE_PER_MB * this.heapLimit) return false;
    if (!isFull) return true;
    const ownSince = own - (before.ofBrokers.get(label) ?? 0);
    return own * ofBrokers.size < size / 2 && ownSince < (size - before.size + MIN_MEASURED_EVENTS) / 2;
  }

  /** For large events: how much of the free heap has gone since the backlog began. */
  private usedShare(): number {
    const spaces = getHeapSpaceStatistics().filter((space) => !space.space_name.startsWith('new_'));
    const used = spaces.reduce((sum, space) => sum + space.space_used_size, 0) / MB;
    this.leastUsed = Math.min(this.leastUsed, used);
    return (used - this.leastUsed) / (this.heapLimit - this.leastUsed);
  }
}

/** In MB. The flag is more exact, because V8's figure includes up to 192 MB that only new objects can use. */
function heapLimit(): number {
  const flags = [process.env['NODE_OPTIONS'], ...process.execArgv].join(' ');
  const given = Number(/.*--max[-_]old[-_]space[-_]size=(\d+)/.exec(flags)?.[1]);
  return Math.min(given || Infinity, getHeapStatistics().heap_size_limit / MB);
}
