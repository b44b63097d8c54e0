/**
 * The jobs of the live page. After a failure, a job stays in trouble until a run succeeds. A job without a record, such as one without
 * `oncePerTick`, shows only the runs that the servers remember.
 */
import { FIFTEEN_MINUTES } from '../../core/diagnostics/call-history.js';
import { activityOf, MAX_HOLDS, sum, type LockView, type Template } from './model/lock-view.js';
import type { Hold, JobRow } from './model/dashboard.types.js';

/** A job as its processes remember it. */
export function jobOf({
  strategy,
  template,
  runs,
  lastSuccess,
  failures,
  elsewhere,
  steps,
}: Template): JobRow {
  return {
    strategy,
    template,
    // Processes with more runs than that sent only the last one. The page then draws one bar per step of ten seconds.
    runs: sum(steps.taken) > MAX_HOLDS ? [] : runs.filter(({ to }) => to < FIFTEEN_MINUTES),
    elsewhere,
    activity: activityOf(steps),
    last: latest(runs),
    lastSuccess,
    failures,
    ...troubleOf(runs, elsewhere),
  };
}

/** The job that has this lock, if any. Of a template with parameters, only the runs of this key count. */
export function jobOfLane(
  { key, strategy, past, holds, activity }: LockView,
  template?: Template,
): JobRow | undefined {
  if (template?.isJob !== true) return undefined;
  if (template.template === key) return jobOf(template);
  const last = latest([...holds, ...past]);
  const lastSuccess = latest(past.filter(({ outcome }) => outcome === 'succeeded'));
  return last && { strategy, template: key, runs: holds, activity, last, lastSuccess, ...troubleOf(past) };
}

/** The run that goes on, or else the one that ended last. */
export function latest(runs: readonly Hold[]): Hold | undefined {
  return runs.reduce<Hold | undefined>(
    (best, run) =>
      best === undefined || run.to < best.to || (run.to === best.to && run.from <= best.from) ? run : best,
    undefined,
  );
}

/** How the last run that ended went wrong. A later run on a server that can't be asked may have gone well. */
function troubleOf(
  runs: readonly Hold[],
  elsewhere: readonly number[] = [],
): Pick<JobRow, 'trouble' | 'failedRun'> {
  const last = latest(runs.filter(({ to, outcome }) => to > 0 || outcome !== undefined));
  if (last?.outcome === undefined || last.outcome === 'succeeded' || elsewhere.some((age) => age < last.to))
    return { trouble: undefined };
  return { trouble: last.outcome, failedRun: last };
}
