import {
  transactionOf,
  type ApplicationDefaults,
  type LockOptions,
} from '../../contracts/lock-call-options.js';
import { missingUnits, warnOfSlips } from '../../contracts/setting-slips.js';
import type { LockCall } from './lock-call.js';
import { Throttle } from './throttle.js';

const WARNING_INTERVAL_MS = 60_000;

/** Warns of options of `LockService` that work, but most likely not as they were meant. */
export class CallSlips {
  private readonly throttle = new Throttle(WARNING_INTERVAL_MS);
  private readonly once = new Throttle(Infinity);

  constructor(
    private readonly defaults: ApplicationDefaults | undefined,
    private readonly isTransactional: (call: LockCall) => boolean,
  ) {}

  /** @param written - the options as the caller wrote them */
  check(label: string, written: object | number): void {
    // Durations that are numbers pass, because a call may compute them.
    const warnings =
      typeof written === 'number' ? [ignoredNumber(label, written)] : missingUnits(label, written, []);
    if (warnings.length > 0 && this.throttle.allows(label)) warnOfSlips(warnings);
  }

  /**
   * For the methods that ignore the option `transaction`. They stay quiet if the lock itself is a transaction.
   *
   * @param written - that option as the caller wrote it
   * @param countsDefault - whether the module's default asks for one, too. It does where the method runs work, as `run` does.
   */
  checkTransaction(call: LockCall, written: LockOptions['transaction'], countsDefault: boolean): void {
    const wanted = written ?? (countsDefault && this.defaults?.transaction);
    if (!transactionOf(wanted, this.defaults)) return;
    if (this.isTransactional({ ...call, options: { strategy: call.options.strategy, transaction: false } }))
      return;
    if (!this.once.allows(call.label)) return;
    warnOfSlips([
      `${call.label} begins no transaction, though ${written ? 'its options' : "the module's defaults"} ask for one. Writes outside ` +
        'a transaction are neither fenced nor rolled back. Use LockService.run, or DistributedLockInterceptor.of() for a route. ' +
        `If it needs no transaction, ${countsDefault ? 'pass transaction: false' : 'leave the option out'}.`,
    ]);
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
