/**
 * Keeps the calls that wait for a lock from exhausting the heap. 50,000 calls may always wait, or fewer in a small heap. More may wait
 * until they have used a third of the free heap. The rest is left free, because each call needs more memory when it gets its lock or its
 * error. From then on, new calls are rejected at once, except for a few whose keys have no waiter.
 *
 * Event handlers have a higher limit, because nobody would retry a rejected event: see `features/events/backlog.ts`.
 */
import { LockUnavailableError } from '../../contracts/lock-error.js';
import { Logger } from '../../utils/logger.js';
import { currentFrame, holderAround } from '../call-tree/frames.js';
import { FILLING_SHARE, FreeHeap } from './heap-monitor.js';
import type { CallSpec } from '../call/call-spec.js';
import type { CallList } from '../diagnostics/lock-tracker.js';

const MIN_CAPACITY = 50_000;

/**
 * How many calls may always wait in a heap of this size. A waiting call takes up to 5 KB, and the process itself needs the first 192 MB.
 */
const capacityOf = (heapMb: number): number => Math.min(MIN_CAPACITY, Math.max(1_000, (heapMb - 192) * 160));

/**
 * When too many calls wait for locks, new calls are rejected. Up to this many are still accepted if they want other keys than the calls
 * that caused the overload.
 */
const RESERVE = 300;

interface Overload {
  /** How many calls were waiting when the overload began. `keys` has the first key of each of those calls. */
  readonly size: number;
  readonly keys: ReadonlySet<string>;
  /**
   * The one error that all calls get which are rejected during this overload. An error per call would take much memory if a loop starts
   * thousands of calls for a `Promise.all`.
   */
  readonly refusal: LockUnavailableError;
}

export class LoadShedder {
  private readonly heap = new FreeHeap();
  private readonly capacity = capacityOf(this.heap.limit);
  private overload: Overload | undefined;

  constructor(private readonly waiting: CallList) {}

  /**
   * Returns the error with which a new call must be rejected, or undefined if the call may wait. Call this before allocating anything for
   * the call. A rejected call must not run without its lock, even with `whenUnavailable: 'run'`, which is meant for outages.
   */
  refusalOf({ keys, eventSource }: CallSpec): LockUnavailableError | undefined {
    const { size } = this.waiting;
    if (size < this.capacity) {
      this.heap.reset();
      return (this.overload = undefined);
    }
    // Event handlers are never rejected here, because they have their own memory limit. Neither are nested calls, because the outer call
    // that holds a lock must be able to finish.
    if (eventSource !== undefined || holderAround(currentFrame()) !== undefined) return undefined;
    const full = (this.overload ??= this.heap.usedShare() < FILLING_SHARE ? undefined : this.beginOverload());
    return full && size >= full.size + (full.keys.has(keys[0]) ? 0 : RESERVE) ? full.refusal : undefined;
  }

  private beginOverload(): Overload {
    const { size } = this.waiting;
    const keys = new Set<string>();
    this.waiting.forEach(({ keyRequest }) => keys.add(keyRequest.call.keys[0]));
    const refusal = new LockUnavailableError(
      `${size} calls are waiting for locks in this process, which is the limit for its memory. Make fewer calls at once, or put such ` +
        'work into a queue.',
    );
    new Logger('DistributedLock').warn(refusal.message);
    return { size, keys, refusal };
  }
}
