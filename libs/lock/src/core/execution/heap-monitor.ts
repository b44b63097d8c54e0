/**
 * Measures how much of the free heap has been used up since a backlog of waiting calls or events began. `LoadShedder`, `Backlog` and
 * `DelayedListeners` decide by this measure whether more may wait.
 */
import { getHeapSpaceStatistics, getHeapStatistics } from 'node:v8';

const MB = 2 ** 20;

/**
 * The thresholds at which the heap is "filling" and "full" because of waiting calls. Each is a fraction of the memory that was free before
 * the calls began to pile up. Garbage alone never reaches "full", because V8 collects it before it takes half of that memory.
 */
export const FILLING_SHARE = 1 / 3;
const FULL_SHARE = 2 / 3;

/**
 * The heap is also full at this fraction, if the memory is included that the waiting calls will take once they go on. It stays below 4/5,
 * at which V8 ends a process that keeps collecting garbage.
 */
const FULL_SHARE_LATER = 3 / 4;

/** With fewer waiting events than this, the heap is not measured. */
export const MIN_MEASURED_EVENTS = 20;

export class FreeHeap {
  /** The heap limit of the process, in MB. */
  readonly limit = heapLimit();
  /** The lowest heap usage since waiting calls or events began to pile up, in MB. */
  private leastUsed = Infinity;

  /** How much of the heap was free at the lowest usage, in MB. */
  private get size(): number {
    return this.limit - this.leastUsed;
  }

  /** Called when the backlog is over, so that the next backlog is measured from its own beginning. */
  reset(): void {
    this.leastUsed = Infinity;
  }

  usedShare(): number {
    const spaces = getHeapSpaceStatistics().filter((space) => !space.space_name.startsWith('new_'));
    const used = spaces.reduce((sum, space) => sum + space.space_used_size, 0) / MB;
    this.leastUsed = Math.min(this.leastUsed, used);
    return (used - this.leastUsed) / this.size;
  }

  /**
   * Whether no more events may wait.
   *
   * @param share - the result of {@link usedShare}
   * @param laterMb - how much more memory the waiting events will take if they all go on at once
   */
  isFull(share: number, laterMb: number): boolean {
    return share > FULL_SHARE || share + laterMb / this.size > FULL_SHARE_LATER;
  }
}

/**
 * The heap limit in MB. The flag `--max-old-space-size` is more exact than V8's figure, which includes up to 192 MB that only new objects
 * can use.
 */
function heapLimit(): number {
  const flags = [process.env['NODE_OPTIONS'], ...process.execArgv].join(' ');
  const given = Number(/.*--max[-_]old[-_]space[-_]size=(\d+)/.exec(flags)?.[1]);
  return Math.min(given || Infinity, getHeapStatistics().heap_size_limit / MB);
}
