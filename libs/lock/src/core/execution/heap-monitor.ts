/**
 * Measures how much of the free heap has been used up since a backlog of waiting calls or events began. `LoadShedder` and `Backlog` decide
 * by this measure whether more may wait.
 */
import { getHeapSpaceStatistics, getHeapStatistics } from 'node:v8';

const MB = 2 ** 20;

/**
 * The thresholds at which the heap is "filling" and "full" because of waiting calls. Each is a fraction of the memory that was free before
 * the calls began to pile up. Garbage alone never reaches "full", because V8 collects it before it takes half of that memory.
 */
export const FILLING_SHARE = 1 / 3;
export const FULL_SHARE = 2 / 3;

export class FreeHeap {
  /** The heap limit of the process, in MB. */
  readonly limit = heapLimit();
  /** The lowest heap usage since waiting calls or events began to pile up, in MB. */
  private leastUsed = Infinity;

  /** How much of the heap was free at the lowest usage, in MB. */
  get size(): number {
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
