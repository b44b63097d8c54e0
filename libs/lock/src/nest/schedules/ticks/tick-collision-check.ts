/**
 * Detects two scheduled jobs of which only one would run, because both need the same lock at the same time. That can happen in two ways:
 *
 * - The jobs have the same key. Before a run, a job takes an extra lock, its **claim**, which is named after its key and the scheduled
 *   time. Only one of the jobs gets that claim, so a `waitTime` doesn't help.
 * - The jobs share a lock, and one of them doesn't wait for it. A claim uses the key as it was typed, so `job:A` and `job:a` get separate
 *   claims, but then compete for one lock.
 *
 * The code calls such jobs **rivals**. Rivals collide if they fire at the same time, and their next scheduled time is the same too.
 *
 * At startup, the check looks ahead in the schedules, and a collision fails the startup. A collision that can't be foreseen, such as one
 * after `setTime()`, throws when the second job fires.
 */
import { isDeepStrictEqual } from 'node:util';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { printable } from '../../../contracts/keys/lock-key.js';
import type { Due, Tick } from '../../../core/features/jobs/tick.js';
import { labelOf } from '../../../core/decorators/method-wrapping.js';
import { nextTickOf, type Schedule } from '../cron/nest-schedule-adapter.js';

/**
 * How many upcoming scheduled times the startup compares, to find two jobs that fire at the same time. Eight cover a week of a daily job,
 * and each comparison costs milliseconds.
 */
const MAX_LOOKAHEAD_STEPS = 8;

interface Method {
  readonly instance: object;
  readonly propertyKey: string | symbol;
}

/** A scheduled job, with the key and the strategy of the lock that lets only one server run each of its scheduled times. */
export interface Claimant {
  readonly method: Method;
  /**
   * The job's lock keys, joined by spaces. Before each run, the job takes an extra lock that is named after this string and the scheduled
   * time.
   */
  readonly key: string;
  /** The job's keys, in the form in which the store locks them. */
  readonly locks: readonly string[];
  readonly strategy: string;
  /** Whether the job's `waitTime` lets it wait for the lock while another job runs. */
  readonly waits: boolean;
}

interface ScheduledJob {
  readonly schedule: Schedule | undefined;
  claimant(): Claimant | undefined;
}

/**
 * Checks at startup that no two jobs will keep each other from running.
 *
 * @throws {LockConfigurationError} two jobs need the same lock at the same scheduled time, so that only one of them would run.
 */
export function checkTicksDiffer(all: readonly ScheduledJob[]): void {
  const jobs = all.flatMap((job) => {
    const { schedule } = job;
    const claimant = schedule?.isOn === true ? job.claimant() : undefined;
    return schedule === undefined || claimant === undefined ? [] : { ...claimant, schedule };
  });
  for (const [index, job] of jobs.entries()) {
    // Two jobs with the same name can't collide, because the scheduler keeps only one of them.
    const others = jobs.slice(0, index).filter(({ schedule }) => schedule.name !== job.schedule.name);
    const rival = others.find(
      (other) => areRivals(other, job) && willShareTick(other.schedule, job.schedule),
    );
    if (rival !== undefined) throw collisionErrorOf(rival, job);
  }
}

/**
 * Remembers when each job has last fired, to detect two jobs that need the same lock at the same scheduled time. The startup checks that
 * too, but can't foresee a later `setTime()`.
 */
export class TickCollisionDetector {
  private readonly lastFired = new Map<Method, Claimant & { readonly tick: Tick }>();

  /**
   * Records that the scheduler has fired a job for a scheduled time.
   *
   * @throws {LockConfigurationError} another job that needs the same lock has just fired for the same scheduled time.
   */
  recordFiring(job: Claimant, tick: Tick): void {
    for (const other of this.lastFired.values())
      if (areRivals(other, job) && isDeepStrictEqual(other.tick, tick)) throw collisionErrorOf(other, job);
    this.lastFired.set(job.method, { ...job, tick });
  }
}

type Pair = readonly [string, string];

export function tickCollisionError(labels: Pair, [one, other]: Pair): LockConfigurationError {
  const keys =
    one === other
      ? `the key "${printable(one)}"`
      : `the keys "${printable(one)}" and "${printable(other)}", which take the same lock,`;
  return new LockConfigurationError(
    `${labels.join(' and ')} have ${keys} and are scheduled for the same ticks, always or at times, so only one of them would run per tick. ` +
      'Give each job its own key. If the jobs must not run at the same time, also put a second lock, with the same key and a long ' +
      "waitTime, below the other decorators of both: @DistributedLock('job:ledger', { waitTime: '1h' }).",
  );
}

function collisionErrorOf(one: Claimant, other: Claimant): LockConfigurationError {
  const labelOfJob = ({ method }: Claimant): string => labelOf(method.instance, method.propertyKey);
  return tickCollisionError([labelOfJob(one), labelOfJob(other)], [one.key, other.key]);
}

function areRivals(one: Claimant, other: Claimant): boolean {
  if (one.method === other.method || one.strategy !== other.strategy) return false;
  if (one.key !== other.key)
    return !(one.waits && other.waits) && one.locks.some((lock) => other.locks.includes(lock));
  // If two modules list the same service, its method exists on two objects. That is one job, and no collision.
  const { instance, propertyKey } = other.method;
  return one.method.propertyKey !== propertyKey || one.method.instance.constructor !== instance.constructor;
}

function willShareTick(one: Schedule, other: Schedule): boolean {
  for (let step = 0, after = Date.now(); step < MAX_LOOKAHEAD_STEPS; step += 1) {
    const [a, b] = [one, other].map((each) => tickAfter(each, after));
    if (a === null || b === null) return false;
    if (isDeepStrictEqual(a.tick, b.tick)) return true;
    after = (a.at === b.at ? Math.max(a.tick.until, b.tick.until) : Math.max(a.at, b.at)) - 1;
  }
  return false;
}

const nextTickCache = new WeakMap<Schedule, readonly { readonly after: number; readonly next: Due }[]>();

/**
 * Returns a job's next scheduled time after `after`, and caches it. Each job is compared with all other jobs of its key, so without the
 * cache twenty nightly jobs would delay the startup by seconds.
 */
function tickAfter(schedule: Schedule, after: number): Due | null {
  const known = nextTickCache.get(schedule) ?? [];
  const found = known.find((each) => each.after <= after && after < each.next.at);
  if (found !== undefined) return found.next;
  const next = nextTickOf({ ...schedule, startsAt: undefined }, after);
  if (next !== null) nextTickCache.set(schedule, [...known, { after, next }]);
  return next;
}
