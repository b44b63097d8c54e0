/**
 * Refuses two jobs that take each other's ticks. They do if they fire at the same time, will also fire next at the same time, and
 *
 * - have the same key. They make the same claim, so a `waitTime` doesn't help.
 * - or share a lock for which one of them doesn't wait. A claim has the key as it was typed, so `job:A` and `job:a` both get theirs.
 *
 * The start looks ahead. A tick that it can't foresee, as after `setTime()`, fails when the second job fires it.
 */
import { isDeepStrictEqual } from 'node:util';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { printable } from '../../../contracts/keys/lock-key.js';
import type { Due, Tick } from '../../../core/features/jobs/tick.js';
import { labelOf } from '../../../core/decorators/method-wrapping.js';
import { nextTickOf, type Schedule } from '../cron/nest-schedule.js';

/** Enough to pass a week of daily ticks. Each step costs milliseconds. */
const MAX_STEPS = 8;

interface Method {
  readonly instance: object;
  readonly propertyKey: string | symbol;
}

/** A job, and where it claims its ticks. */
export interface Claimant {
  readonly method: Method;
  /** Its keys in one text, as its claims have them. */
  readonly key: string;
  /** Its keys as the store locks them. */
  readonly locks: readonly string[];
  readonly strategy: string;
  /** Whether it waits for another job's run. */
  readonly waits: boolean;
}

interface ScheduledJob {
  readonly schedule: Schedule | undefined;
  claimant(): Claimant | undefined;
}

/** @throws {LockConfigurationError} the schedules of two rivals will meet. */
export function checkTicksDiffer(all: readonly ScheduledJob[]): void {
  const jobs = all.flatMap((job) => {
    const { schedule } = job;
    const claimant = schedule?.isOn === true ? job.claimant() : undefined;
    return schedule === undefined || claimant === undefined ? [] : { ...claimant, schedule };
  });
  for (const [index, job] of jobs.entries()) {
    // The scheduler keeps only one job of a name.
    const others = jobs.slice(0, index).filter(({ schedule }) => schedule.name !== job.schedule.name);
    const rival = others.find((other) => areRivals(other, job) && willMeet(other.schedule, job.schedule));
    if (rival !== undefined) throw clashOf(rival, job);
  }
}

export class SharedTicks {
  private readonly lastFired = new Map<Method, Claimant & { readonly tick: Tick }>();

  /** @throws {LockConfigurationError} a rival has just fired this tick. */
  noteFiring(job: Claimant, tick: Tick): void {
    for (const other of this.lastFired.values())
      if (areRivals(other, job) && isDeepStrictEqual(other.tick, tick)) throw clashOf(other, job);
    this.lastFired.set(job.method, { ...job, tick });
  }
}

type Pair = readonly [string, string];

export function sameTicks(labels: Pair, [one, other]: Pair): LockConfigurationError {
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

function clashOf(one: Claimant, other: Claimant): LockConfigurationError {
  const labelOfJob = ({ method }: Claimant): string => labelOf(method.instance, method.propertyKey);
  return sameTicks([labelOfJob(one), labelOfJob(other)], [one.key, other.key]);
}

function areRivals(one: Claimant, other: Claimant): boolean {
  if (one.method === other.method || one.strategy !== other.strategy) return false;
  if (one.key !== other.key)
    return !(one.waits && other.waits) && one.locks.some((lock) => other.locks.includes(lock));
  // Two objects of one class are one job, as when two modules list a service.
  const { instance, propertyKey } = other.method;
  return one.method.propertyKey !== propertyKey || one.method.instance.constructor !== instance.constructor;
}

function willMeet(one: Schedule, other: Schedule): boolean {
  for (let step = 0, after = Date.now(); step < MAX_STEPS; step += 1) {
    const [a, b] = [one, other].map((each) => tickAfter(each, after));
    if (a === null || b === null) return false;
    if (isDeepStrictEqual(a.tick, b.tick)) return true;
    after = (a.at === b.at ? Math.max(a.tick.until, b.tick.until) : Math.max(a.at, b.at)) - 1;
  }
  return false;
}

const foreseen = new WeakMap<Schedule, readonly { readonly after: number; readonly next: Due }[]>();

/** Remembers the ticks, because each job is compared with all others of its key. Twenty nightly jobs would delay the start by seconds. */
function tickAfter(schedule: Schedule, after: number): Due | null {
  const known = foreseen.get(schedule) ?? [];
  const found = known.find((each) => each.after <= after && after < each.next.at);
  if (found !== undefined) return found.next;
  const next = nextTickOf({ ...schedule, startsAt: undefined }, after);
  if (next !== null) foreseen.set(schedule, [...known, { after, next }]);
  return next;
}
