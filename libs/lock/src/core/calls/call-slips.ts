import {
  transactionOf,
  type ApplicationDefaults,
  type LockOptions,
} from '../../contracts/lock-call-options.js';
import { missingUnits, warnOfSlips } from '../../contracts/setting-slips.js';
import { callsAround, type HoldingCall } from './calls-around.js';
import type { Coordinator } from './coordinator.js';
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
    private readonly coordinator: Pick<Coordinator, 'isActive'>,
  ) {}

  /** @param written - the options as the caller wrote them */
  check(label: string, written: object | number): void {
    // Durations that are numbers pass, because a call may compute them.
    const warnings =
      typeof written === 'number' ? [ignoredNumber(label, written)] : missingUnits(label, written, []);
    if (warnings.length > 0 && this.throttle.allows(label)) warnOfSlips(warnings);
  }

  /**
   * The option `signal` as strategies can use it. They listen to it once the call is in their queue. If that threw, the lock would go
   * to a call that has left.
   */
  readSignal(label: string, given: Partial<AbortSignal> | null | undefined): AbortSignal | undefined {
    if (!given) return undefined;
    if (typeof given.addEventListener === 'function' && typeof given.removeEventListener === 'function')
      return given as AbortSignal;
    if (given instanceof AbortController) return given.signal;
    if (given.aborted) return AbortSignal.abort(given.reason);
    if (this.once.allows(`signal of ${label}`))
      warnOfSlips([
        `${label} ignores its option signal, which is no AbortSignal. Pass the signal of an AbortController.`,
      ]);
    return undefined;
  }

  /**
   * For the methods that ignore the option `transaction`. They stay quiet if the lock itself is a transaction.
   *
   * @param written - that option as the caller wrote it
   * @param runsWork - whether the method runs work, as `run` does. Then the module's default counts, and so does a transactional caller.
   */
  checkTransaction(call: LockCall, written: LockOptions['transaction'], runsWork: boolean): void {
    const wanted = transactionOf(written ?? (runsWork && this.defaults?.transaction), this.defaults);
    if (!wanted || (runsWork && this.joinsCaller(wanted))) return;
    if (this.isTransactional({ ...call, options: { strategy: call.options.strategy, transaction: false } }))
      return;
    if (!this.once.allows(call.label)) return;
    warnOfSlips([
      `${call.label} begins no transaction, though ${written ? 'its options' : "the module's defaults"} ask for one. Writes outside ` +
        'a transaction are neither fenced nor rolled back. Await the work inside LockService.run. ' +
        `If it needs no transaction, ${runsWork ? 'pass transaction: false' : 'leave the option out'}.`,
    ]);
  }

  /** Whether the running code is inside a transactional call, and in a transaction of the wanted data source. */
  private joinsCaller(wanted: string | true): boolean {
    return (
      callsAround().some(hasTransaction) && this.coordinator.isActive(wanted === true ? undefined : wanted)
    );
  }
}

function hasTransaction({ options, holds }: HoldingCall): boolean {
  return (
    options.transaction !== false || holds.some(({ granted }) => granted.lease.transaction !== undefined)
  );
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
