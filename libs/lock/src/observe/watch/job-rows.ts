/**
 * Builds the dashboard's rows for jobs, from the runs that the servers remember. That is the only source for a job that has no status
 * record in the store, such as one with `oncePerTick: false`. After a failure, a job stays in trouble until a run succeeds.
 */
import { FIFTEEN_MINUTES } from '../../core/diagnostics/call-history.js';
import { activityOf, MAX_HOLDS, sum, type LockView, type TemplateStats } from './model/lock-view.js';
import type { Hold, JobRow } from './model/dashboard.types.js';

/** The row of a job, from the runs that the processes remember. */
export function jobRowOf({
  strategy,
  template,
  runs,
  lastSuccess,
  failures,
  elsewhere,
  steps,
}: TemplateStats): JobRow {
  return {
    strategy,
    template,
    // If the job ran more than `MAX_HOLDS` times, a process may have sent only its last run. Leave `runs` empty then, so that the dashboard
    // draws the number of runs per ten seconds instead.
    runs: sum(steps.taken) > MAX_HOLDS ? [] : runs.filter(({ to }) => to < FIFTEEN_MINUTES),
    elsewhere,
    activity: activityOf(steps),
    last: latestRunOf(runs),
    lastSuccess,
    failures,
    ...troubleOf(runs, elsewhere),
  };
}

/**
 * Builds the dashboard's row for the job that takes this lock. Undefined if no job does. If the job has several keys, as with
 * `report:<region>`, the row has only the runs with this lock's key.
 */
export function jobRowOfLock(
  { key, strategy, past, holds, activity }: LockView,
  template?: TemplateStats,
): JobRow | undefined {
  if (template?.isJob !== true) return undefined;
  if (template.template === key) return jobRowOf(template);
  const last = latestRunOf([...holds, ...past]);
  const lastSuccess = latestRunOf(past.filter(({ outcome }) => outcome === 'succeeded'));
  return last && { strategy, template: key, runs: holds, activity, last, lastSuccess, ...troubleOf(past) };
}

/** The run that is still going, or otherwise the run that ended last. */
export function latestRunOf(runs: readonly Hold[]): Hold | undefined {
  return runs.reduce<Hold | undefined>(
    (best, run) =>
      best === undefined || run.to < best.to || (run.to === best.to && run.from <= best.from) ? run : best,
    undefined,
  );
}

/**
 * Reports a job as failed or interrupted if its last finished run ended that way. Nothing is reported if another server has run the job
 * since, because that run may have succeeded.
 *
 * @param elsewhere - how many milliseconds ago other servers ran the job. The outcomes of those runs are unknown.
 */
function troubleOf(
  runs: readonly Hold[],
  elsewhere: readonly number[] = [],
): Pick<JobRow, 'trouble' | 'failedRun'> {
  const last = latestRunOf(runs.filter(({ to, outcome }) => to > 0 || outcome !== undefined));
  if (last?.outcome === undefined || last.outcome === 'succeeded' || elsewhere.some((age) => age < last.to))
    return { trouble: undefined };
  return { trouble: last.outcome, failedRun: last };
}
