/** `fireTick()` lets a test run a scheduled method on several applications, without waiting for the clock. */
import { randomInt } from 'node:crypto';
import type { INestApplicationContext } from '@nestjs/common';
import { checkKnownOptions } from '../../contracts/options/unknown-option-check.js';
import { readOptionalDuration } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { hasTimeout, isScheduled } from '../../nest/schedules/cron/nest-schedule-adapter.js';
import { filterOf } from '../../nest/schedules/once-per-tick-filter.js';
import type { TestTick } from '../../nest/schedules/ticks/tick-job-runner.js';

/**
 * The options of {@link fireTick}.
 *
 * @publicApi
 */
export interface FireTickOptions {
  /**
   * Simulates a missed run: the scheduled time passed while no server was up, and the applications notice it this much later. The value is
   * milliseconds, or text such as `'30m'`. The job then runs only if it would catch up on such a run.
   */
  readonly late?: number | string;
}

/**
 * Simulates one scheduled time (a tick) of a scheduled method on several applications, without waiting for the clock. The applications get
 * the tick one after the other, like servers whose clocks differ. So the job runs just once only if it claims each tick in the store, or if
 * `holdAtLeast` keeps the later applications out.
 *
 * The applications must share their locks: one {@link TestLocks}, or a real store. The tick is made up, and is not part of the real
 * schedule. Its claim is not retried. The job's record shows the run, with the current time as its tick.
 *
 * @example
 * ```ts
 * await fireTick([first, second], Settlement, 'settle');
 * ```
 *
 * @param provider - the class that has the method, and is its injection token
 * @returns when the job has ended everywhere.
 * @throws the first error of a run or a claim, after all applications have got the tick.
 * @throws {LockConfigurationError} there is no application, or the method is not scheduled.
 * @publicApi
 */
export async function fireTick<Provider extends object>(
  applications: readonly Pick<INestApplicationContext, 'get'>[],
  provider: abstract new (...args: never[]) => Provider,
  method: keyof Provider & string,
  options: FireTickOptions = {},
): Promise<void> {
  checkKnownOptions('fireTick', options, { late: true }, '');
  const isList: boolean = Array.isArray(applications);
  if (!isList || applications.length === 0) {
    throw new LockConfigurationError(
      "fireTick needs a list of at least one application: fireTick([first, second], Settlement, 'settle').",
    );
  }
  const instances = applications.map((application) => application.get<Provider>(provider));
  if (!instances.every((instance) => isScheduled(instance, method) || hasTimeout(instance, method))) {
    throw new LockConfigurationError(
      `fireTick can't fire ${provider.name}.${method}, because that is no method with @Cron, @Interval or @Timeout. ` +
        'Check its name, and that the test has not replaced the provider.',
    );
  }
  const tick = newTick(readOptionalDuration('fireTick', 'late', options.late));
  const errors: unknown[] = [];
  for (const instance of instances) await fire(instance, method, tick).catch((error) => errors.push(error));
  if (errors.length > 0) throw errors[0];
}

async function fire(instance: object, method: string, tick: TestTick): Promise<void> {
  const call = (): unknown => (instance as Record<string, () => unknown>)[method]();
  const filter = filterOf(instance, method);
  if (filter !== undefined) await filter(() => Promise.resolve(tick), [], call);
  else if (tick.late === undefined) await call();
}

/**
 * Makes up a scheduled time (a tick) for a test. The time lies before 1970, so it can't collide with a real schedule, and is in the past by
 * any clock. It is random, because a real store would remember the ticks of earlier tests.
 */
function newTick(late: number | undefined): TestTick {
  const until = -randomInt(1, 2 ** 47);
  return { at: until - 1, until, isTest: true, late };
}
