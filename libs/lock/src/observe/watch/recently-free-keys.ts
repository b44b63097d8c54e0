import { HELD_AT_LEAST, type LockState } from '../../contracts/lock-strategy.js';
import { MIN_STUCK } from './model/trouble-ranking.js';

/** Keys that the store is asked about at one time. */
const GROUP_SIZE = 100;
/** A survey asks about no further group after this time (milliseconds). The next survey goes on. */
const MAX_DURATION_MS = 2_000;

/** Resolves to what the store reports about the first keys, as many as there was time for. */
type Inspect = (keys: readonly string[]) => Promise<readonly (LockState | undefined)[]>;

/**
 * Keys that can't be stuck, because the store has lately reported them as free, or with a new holder.
 *
 * If one server refuses a double click while another serves the first click, no process can tell that key from one whose holder
 * is silent. Only the store can. Its answer counts until a holder could be stuck, so an open page doesn't ask it every second.
 */
export class ClearedKeys {
  /** Until when each key can't be stuck. */
  private readonly until = new Map<string, number>();

  /**
   * Returns the cleared ones of these keys.
   *
   * @param tolerated - with more keys that the store doesn't clear, there is no all-clear anyway, so it isn't asked further
   */
  async among(keys: readonly string[], tolerated: number, inspect: Inspect): Promise<ReadonlySet<string>> {
    const startedAt = performance.now();
    for (const [key, until] of this.until) if (until <= startedAt) this.until.delete(key);
    const unknown = keys.filter((key) => !this.until.has(key));
    let uncleared = 0;
    while (unknown.length > 0 && uncleared <= tolerated && performance.now() - startedAt < MAX_DURATION_MS) {
      const askedAt = performance.now();
      const seen = await inspect(unknown.slice(0, GROUP_SIZE));
      if (seen.every((each) => each === undefined)) break;
      unknown.splice(0, seen.length).forEach((key, place) => {
        const time = timeUntilStuck(seen[place]);
        if (time > 0) this.until.set(key, askedAt + time);
        else uncleared += 1;
      });
    }
    return new Set(keys.filter((key) => this.until.has(key)));
  }
}

/** The least milliseconds until a lock can be stuck. A lock with waiters has none, because it may be crowded now. */
function timeUntilStuck(seen: LockState | undefined): number {
  if (seen === undefined || seen.waiters.length > 0) return 0;
  const ages = seen.holders.map(({ name, heldFor = Infinity }) => (name === HELD_AT_LEAST ? 0 : heldFor));
  return MIN_STUCK - Math.max(0, ...ages);
}
