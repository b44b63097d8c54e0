/** The one measure of how many calls and events may wait: how much of the free heap has gone since their backlog began. */
import { getHeapSpaceStatistics, getHeapStatistics } from 'node:v8';

const MB = 2 ** 20;

/** Shares of the heap that was free before the backlog. V8 collects before garbage alone takes half. */
export const FILLING = 1 / 3;
export const FULL = 2 / 3;

export class FreeHeap {
  /** In MB. */
  readonly limit = heapLimit();
  /** The least use of the heap since the backlog began, in MB. */
  private leastUsed = Infinity;

  /** What was free then, in MB. */
  get size(): number {
    return this.limit - this.leastUsed;
  }

  /** The backlog is over. */
  forget(): void {
    this.leastUsed = Infinity;
  }

  usedShare(): number {
    const spaces = getHeapSpaceStatistics().filter((space) => !space.space_name.startsWith('new_'));
    const used = spaces.reduce((sum, space) => sum + space.space_used_size, 0) / MB;
    this.leastUsed = Math.min(this.leastUsed, used);
    return (used - this.leastUsed) / this.size;
  }
}

/** In MB. The flag is more exact, because V8's figure includes up to 192 MB that only new objects can use. */
function heapLimit(): number {
  const flags = [process.env['NODE_OPTIONS'], ...process.execArgv].join(' ');
  const given = Number(/.*--max[-_]old[-_]space[-_]size=(\d+)/.exec(flags)?.[1]);
  return Math.min(given || Infinity, getHeapStatistics().heap_size_limit / MB);
}
