import { isOverlong } from '../../../contracts/keys/lock-key.js';

const MAX_FIXED_KEYS = 100;

/**
 * The keys that one job uses at every run. Its source doesn't tell: `'sync:<this.region>'` and `() => 'report'` are fixed, and
 * `'mail:<user>'` makes millions. So the first keys of each job count as fixed.
 */
export class FixedKeys {
  private readonly keys = new Set<string>();

  /** Notes the keys of a run, and returns whether they are all fixed. */
  note(keys: readonly string[]): boolean {
    for (const key of keys) {
      if (this.keys.size < MAX_FIXED_KEYS && !isOverlong(key)) this.keys.add(key);
    }
    return keys.every((key) => this.keys.has(key));
  }
}
