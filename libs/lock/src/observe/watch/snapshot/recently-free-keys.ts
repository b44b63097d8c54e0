import type { LockState } from '../../../contracts/lock-strategy.js';
import { MIN_STUCK_MS } from '../model/trouble-ranking.js';

/** How many keys are looked up in the store as one group. */
const GROUP_SIZE = 100;
/** How long one update of the dashboard may go on looking up keys in the store. The next update continues with the remaining keys. */
const MAX_DURATION_MS = 2_000;

/**
 * A function that looks up keys in the store, and resolves to the state of each key's lock. If it runs out of time, the result is shorter
 * than `keys`.
 */
type Inspect = (keys: readonly string[]) => Promise<readonly (LockState | undefined)[]>;

/**
 * Remembers which keys the store has recently reported as free or as newly taken, so that an open dashboard doesn't look them up every
 * second.
 *
 * When a call finds a key busy, its server can't tell whether the holder on another server has finished since, or hangs. Only a lookup in
 * the store shows that. The result stays valid until a holder could have had the lock long enough to count as stuck.
 */
export class RecentlyFreeKeys {
  /** For each key, the time until which it needs no new lookup in the store. */
  private readonly until = new Map<string, number>();

  /**
   * Returns those of `keys` whose locks are certainly not stuck. A key without a cached result is looked up in the store.
   *
   * @param tolerated - the lookups stop after finding more than this many locks that may be stuck. Further lookups would be pointless,
   *   because the dashboard can't say "Nothing is stuck" anyway.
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
 * How many milliseconds must pass at least before this lock could be stuck. Returns 0 if calls wait for the
 * lock, because a long queue can be a problem right away.
 */
function timeUntilStuck(storeState: LockState | undefined): number {
  if (storeState === undefined || storeState.waiters.length > 0) return 0;
  const ages = storeState.holders.map(({ closedBy, heldFor = Infinity }) =>
    closedBy === 'holdAtLeast' ? 0 : heldFor,
  );
  return MIN_STUCK_MS - Math.max(0, ...ages);
}
