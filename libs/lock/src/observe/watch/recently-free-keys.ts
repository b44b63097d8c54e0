import { HELD_AT_LEAST, type LockState } from '../../contracts/lock-strategy.js';
import { MIN_STUCK_MS } from './model/trouble-ranking.js';

/** How many keys are looked up in the store as one group. */
const GROUP_SIZE = 100;
/** How long one update of the dashboard may go on looking up keys in the store. The next update continues with the remaining keys. */
const MAX_DURATION_MS = 2_000;

/** Resolves to what the store reports about the keys. If time runs out, the result covers only the first keys. */
type Inspect = (keys: readonly string[]) => Promise<readonly (LockState | undefined)[]>;

/**
 * Caches the keys that can't be stuck, because the store has recently reported them as free, or with a new holder.
 *
 * After a double click, one server may find a key busy while another server handles the first click. The first server can't tell that key
 * from one whose holder hangs, and only the store can. The store's response is cached until a holder could have become stuck, so that an
 * open dashboard doesn't query the store every second.
 */
export class RecentlyFreeKeys {
  /** For each key, the time until which it can't be stuck, and so needs no new lookup in the store. */
  private readonly until = new Map<string, number>();

  /**
   * Returns those of the keys that can't be stuck. Keys that are not cached are looked up in the store.
   *
   * @param tolerated - the lookups stop once more keys than this may be stuck, because the dashboard can't report "Nothing is stuck" then
   *   anyway
   */
  async findAmong(
    keys: readonly string[],
    tolerated: number,
    inspect: Inspect,
  ): Promise<ReadonlySet<string>> {
    const startedAt = performance.now();
    for (const [key, until] of this.until) if (until <= startedAt) this.until.delete(key);
    const unknown = keys.filter((key) => !this.until.has(key));
    let uncleared = 0;
    while (unknown.length > 0 && uncleared <= tolerated && performance.now() - startedAt < MAX_DURATION_MS) {
      const askedAt = performance.now();
      const states = await inspect(unknown.slice(0, GROUP_SIZE));
      if (states.every((each) => each === undefined)) break;
      unknown.splice(0, states.length).forEach((key, place) => {
        const time = timeUntilStuck(states[place]);
        if (time > 0) this.until.set(key, askedAt + time);
        else uncleared += 1;
      });
    }
    return new Set(keys.filter((key) => this.until.has(key)));
  }
}

/**
 * The earliest time, in milliseconds from now, at which a lock could be stuck. It is 0 for a lock with waiters, which may be crowded
 * already.
 */
function timeUntilStuck(storeState: LockState | undefined): number {
  if (storeState === undefined || storeState.waiters.length > 0) return 0;
  const ages = storeState.holders.map(({ name, heldFor = Infinity }) =>
    name === HELD_AT_LEAST ? 0 : heldFor,
  );
  return MIN_STUCK_MS - Math.max(0, ...ages);
}
