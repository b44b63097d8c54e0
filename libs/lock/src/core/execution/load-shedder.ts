/**
 * Keeps waiting calls from exhausting the heap. 50,000 may always wait, or fewer in a small heap. Further ones wait until the heap is
 * `FILLING`, because each needs more memory when it gets its lock or its error. Then a call is refused at once, but a few may still ask
 * for keys that have no waiter.
 *
 * Events have no caller that could try again, so they may fill more of it: see `events/backlog.ts`.
 */
import { LockUnavailableError } from '../../contracts/lock-error.js';
import { Logger } from '../../utils/logger.js';
import { currentFrame, holderAround } from '../call-tree/frames.js';
import { FILLING, FreeHeap } from './free-heap.js';
import type { CallSpec } from '../call/call-spec.js';
import type { CallList } from '../diagnostics/lock-tracker.js';

const MIN_ROOM = 50_000;

/** A waiting call takes up to 5 KB, and the process itself needs the first megabytes. */
const roomIn = (heapMb: number): number => Math.min(MIN_ROOM, Math.max(1_000, (heapMb - 192) * 160));

/** For the calls of other keys beside a flood. */
const RESERVE = 300;

interface FullRoom {
  /** The number of waiting calls with which it has become full, and their first keys. */
  readonly size: number;
  readonly keys: ReadonlySet<string>;
  /** One for all calls. Those of a `Promise.all` stay in memory until its loop has ended. */
  readonly refusal: LockUnavailableError;
}

export class LoadShedder {
  private readonly heap = new FreeHeap();
  private readonly room = roomIn(this.heap.limit);
  private full: FullRoom | undefined;

  constructor(private readonly waiting: CallList) {}

  /** Ask before anything is made for the call. It must not run without its lock, as it may in an outage. */
  refusalOf({ keys, eventSource }: CallSpec): LockUnavailableError | undefined {
    const { size } = this.waiting;
    if (size < this.room) {
      this.heap.forget();
      return (this.full = undefined);
    }
    // A holder must be able to finish.
    if (eventSource !== undefined || holderAround(currentFrame()) !== undefined) return undefined;
    const full = (this.full ??= this.heap.usedShare() < FILLING ? undefined : this.close());
    return full && size >= full.size + (full.keys.has(keys[0]) ? 0 : RESERVE) ? full.refusal : undefined;
  }

  private close(): FullRoom {
    const { size } = this.waiting;
    const keys = new Set<string>();
    this.waiting.forEach(({ facts }) => keys.add(facts.call.keys[0]));
    const refusal = new LockUnavailableError(
      `${size} calls are waiting for locks in this process, which is the limit for its memory. Make fewer calls at once, or put such ` +
        'work into a queue.',
    );
    new Logger('DistributedLock').warn(refusal.message);
    return { size, keys, refusal };
  }
}
