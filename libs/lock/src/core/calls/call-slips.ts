import { missingUnits, warnOfSlips } from '../../contracts/setting-slips.js';
import { Throttle } from './throttle.js';

const WARNING_INTERVAL_MS = 60_000;

/** Warns of options of `LockService` that work, but most likely not as they were meant. */
export class CallSlips {
  private readonly throttle = new Throttle(WARNING_INTERVAL_MS);

  /** @param written - the options as the caller wrote them */
  check(label: string, written: object | number): void {
    // Durations that are numbers pass, because a call may compute them.
    const warnings =
      typeof written === 'number' ? [ignoredNumber(label, written)] : missingUnits(label, written, []);
    if (warnings.length > 0 && this.throttle.allows(label)) warnOfSlips(warnings);
  }
}

/** redlock takes the lock's duration in the place of the options. */
function ignoredNumber(label: string, number: number): string {
  // A smaller number is most likely seconds.
  const ttl = number >= 1_000 ? number : "'30s'";
  return (
    `${label} ignores the number ${number} in place of its options. Write an object, such as { ttl: ${ttl} }. ` +
    'The lock is renewed until its release, unless holdAtMost limits it.'
  );
}
