import {
  transactionOf,
  type ApplicationDefaults,
  type LockOptions,
} from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { missingUnits, logOptionWarnings } from '../../contracts/options/option-warnings.js';
import { callsAround, type HoldingCall } from '../call/holding-call.js';
import type { Coordinator } from '../call/transaction-port.js';
import type { CallSpec } from '../call/call-spec.js';
import { Throttle } from '../../utils/log-throttle.js';

const WARNING_INTERVAL_MS = 60_000;

/** Refuses options of `LockService` that it would have to ignore, and warns of those that most likely don't work as they were meant. */
export class ServiceOptionChecks {
  /** Set at the start, if the application's ORM loses updates under a lock alone. */
  missingChoiceMessage: string | undefined;
  private readonly throttle = new Throttle(WARNING_INTERVAL_MS);
  private readonly once = new Throttle(Infinity);

  constructor(
    private readonly defaults: ApplicationDefaults | undefined,
    private readonly isTransactional: (call: CallSpec) => boolean,
    private readonly coordinator: Pick<Coordinator, 'isActive'>,
  ) {}

  /** @throws {LockConfigurationError} the call must say whether it has a transaction. */
  checkChoice({ label, options }: CallSpec): void {
    if (
      this.missingChoiceMessage !== undefined &&
      (options.transaction ?? this.defaults?.transaction) === undefined
    )
      throw new LockConfigurationError(`${label} ${this.missingChoiceMessage}`);
  }

  /** @param written - the options as the caller wrote them */
  check(label: string, written: object | number): void {
    if (typeof written === 'number') throw numberForOptions(label, written);
    // Durations that are numbers pass, because a call may compute them.
    const warnings = missingUnits(label, written, []);
    if (warnings.length > 0 && this.throttle.allows(label)) logOptionWarnings(warnings);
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
      logOptionWarnings([
        `${label} ignores its option signal, which is no AbortSignal. Pass the signal of an AbortController.`,
      ]);
    return undefined;
  }

  /**
   * For the methods that begin no transaction. They pass if the lock itself is a transaction, or their caller has one.
   *
   * @param written - that option as the caller wrote it
   * @param runsWork - whether the method runs work, as `run` does. Then the module's default counts.
   * @throws {LockConfigurationError} the caller counts on a transaction, and would get none.
   */
  checkTransaction(call: CallSpec, written: LockOptions['transaction'], runsWork: boolean): void {
    const wanted = transactionOf(written ?? (runsWork && this.defaults?.transaction), this.defaults);
    if (!wanted || this.joinsCaller(wanted)) return;
    if (this.isTransactional({ ...call, options: { strategy: call.options.strategy, transaction: false } }))
      return;
    throw new LockConfigurationError(
      `${call.label} begins no transaction, though ${written ? 'its options' : "the module's defaults"} ask for one. The ` +
        'writes under this lock would be stored even after an error or a lost lock. Await the work inside LockService.run instead: ' +
        'await locks.run(key, work, { transaction: true }). If the work needs no transaction, ' +
        `${runsWork ? 'pass transaction: false' : 'leave the option out'}.`,
    );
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
function numberForOptions(label: string, number: number): LockConfigurationError {
  // A smaller number is most likely seconds.
  const ttl = number >= 1_000 ? number : "'30s'";
  return new LockConfigurationError(
    `${label} got the number ${number} in place of its options. Write an object, such as { ttl: ${ttl} }. ` +
      'Whatever its ttl, the lock is renewed until its release. To end the lock after a fixed time, set holdAtMost.',
  );
}
