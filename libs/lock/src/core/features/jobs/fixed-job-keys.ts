import { isOverlong } from '../../../contracts/keys/lock-key.js';

const MAX_FIXED_KEYS = 100;

/**
 * Guesses whether a scheduled job uses the same keys at every run. A store may keep extra state for such keys, because they are few.
 *
 * The decorator's key doesn't tell: `'sync:<this.region>'` and `() => 'report'` are fixed, while `'mail:<user>'` makes millions of keys. So
 * the first 100 keys of each job count as fixed.
 */
export class FixedKeys {
  private readonly keys = new Set<string>();

  /**
   * Remembers the lock keys of one run of a job, until `MAX_FIXED_KEYS` are remembered. Returns true if all keys of this run are
   * remembered. The job is then assumed to use these keys again and again.
   */
  note(keys: readonly string[]): boolean {
    for (const key of keys) {
      if (this.keys.size < MAX_FIXED_KEYS && !isOverlong(key)) this.keys.add(key);
    }
    return keys.every((key) => this.keys.has(key));
  }
}
