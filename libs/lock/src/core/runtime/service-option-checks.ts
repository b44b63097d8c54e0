import {
  transactionOf,
  type ApplicationDefaults,
  type LockOptions,
} from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { missingUnitWarnings, logOptionWarnings } from '../../contracts/options/option-warnings.js';
import { callsAround, type HoldingCall } from '../call/holding-call.js';
import type { Coordinator } from '../call/transaction-port.js';
import type { CallSpec } from '../call/call-spec.js';
import { LogThrottle } from '../../utils/log-throttle.js';

const WARNING_INTERVAL_MS = 60_000;

/**
 * Checks the options of `LockService` calls. Throws for options that would have to be ignored, and warns of options that most likely don't
 * do what the caller meant.
 */
export class ServiceOptionChecks {
  /**
   * Set at startup if the application's ORM loses updates under a lock without a transaction. Each call must then set `transaction` to true
   * or false, or it throws with this message.
   */
  missingChoiceMessage: string | undefined;
  private readonly throttle = new LogThrottle(WARNING_INTERVAL_MS);
  private readonly once = new LogThrottle(Infinity);

  constructor(
    private readonly defaults: ApplicationDefaults | undefined,
    private readonly isTransactional: (call: CallSpec) => boolean,
    private readonly coordinator: Pick<Coordinator, 'isActive'>,
  ) {}

  /**
   * Checks that a `LockService` call says whether it wants a transaction, if the application's ORM needs that.
   *
   * @throws {LockConfigurationError} the application's ORM requires the option `transaction`, and neither the call nor the defaults set it.
   */
  checkChoice({ label, options }: CallSpec): void {
    if (
      this.missingChoiceMessage !== undefined &&
      (options.transaction ?? this.defaults?.transaction) === undefined
    )
      throw new LockConfigurationError(`${label} ${this.missingChoiceMessage}`);
  }

  /**
   * Throws if the options are a number, and warns of durations that lack a unit.
   *
   * @param written - the options as the caller wrote them
   */
  check(label: string, written: object | number): void {
    if (typeof written === 'number') throw numberForOptions(label, written);
    // Warns of a duration that seems to lack its unit, such as `ttl: '30'`. Only text is checked, because a number may have been computed.
    const warnings = missingUnitWarnings(label, written, []);
    if (warnings.length > 0 && this.throttle.allows(label)) logOptionWarnings(warnings);
  }

  /**
   * Returns a usable `AbortSignal` for the option `signal`, or ignores an invalid value with a warning.
   *
   * An invalid signal must not reach the strategy, which adds its abort listener only after it has queued the call in the store. If that
   * step threw, the store would later grant the lock to a call that has already failed.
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
   * Throws if a method that can't begin a transaction, such as `acquire` or `observe`, is asked for one. The option `transaction` is
   * accepted if there is a transaction anyway: from `typeormLock()`, or from an outer locked call.
   *
   * @param written - the option `transaction` as the application wrote it
   * @param runsWork - whether the method takes a callback, as `observe` does. If so, the module's default for `transaction` is checked too.
   * @throws {LockConfigurationError} the application expects a transaction, and would get none.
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

  /** Whether an outer locked call provides a transaction on the wanted data source. `true` stands for the default data source. */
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

/** The error for a number in place of the options. Users who come from redlock pass the lock's duration there. */
function numberForOptions(label: string, number: number): LockConfigurationError {
  // A number below 1,000 was most likely meant as seconds, so the example doesn't repeat it.
  const ttl = number >= 1_000 ? number : "'30s'";
  return new LockConfigurationError(
    `${label} got the number ${number} in place of its options. Write an object, such as { ttl: ${ttl} }. ` +
      'Whatever its ttl, the lock is renewed until its release. To end the lock after a fixed time, set holdAtMost.',
  );
}
