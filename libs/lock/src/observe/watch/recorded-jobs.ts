/*
 * Joins the records of jobs with ticks to what their processes remember. The record has the last run and the verdict.
 * The processes have the other runs of the last 15 minutes.
 */
import type { JobRecord, JobRun, OwnJob } from '../../contracts/job-record.js';
import { storedForms } from '../../contracts/keys/stored-key.js';
import { FIFTEEN_MINUTES } from '../../core/diagnostics/call-history.js';
import { errorText } from '../../core/diagnostics/error-summary.js';
import { jobOf, jobOfLane, latest } from './job-rows.js';
import type { LockView, Template } from './model/lock-view.js';
import type { Hold, JobRow } from './model/dashboard.types.js';
import type { ClusterSnapshot } from './cluster-snapshot.js';
import { withPid } from './model/formatting.js';

/** A job with ticks that the store knows, or else this application. */
export type ListedJob = JobRecord | OwnJob;

/** Runs on one host that began closer together are one, by the clocks of two servers. */
const MAX_SAME_RUN_MS = 10_000;

/** Adds the jobs that have no record: their strategy keeps none, its table is missing, or the store was emptied. */
export function withOwnJobs(records: readonly JobRecord[], own: readonly OwnJob[]): readonly ListedJob[] {
  const hasRecord = ({ strategy, key, label, schedule }: OwnJob): boolean =>
    records.some(
      (record) =>
        record.strategy === strategy &&
        (record.label === label || (record.key === key && record.schedule === schedule)),
    );
  return [...records, ...own.filter((job) => !hasRecord(job))];
}

/** The jobs of all strategies. */
export function allJobs(surveys: readonly ClusterSnapshot[], jobs: readonly ListedJob[]): readonly JobRow[] {
  const rows = surveys.flatMap((survey) => rowsOf(survey, jobs));
  // Strategies with the same store have the same records. The one that has the job's history is the job's own.
  const byRecord = new Map<unknown, JobRow>();
  for (const { row, id } of rows) {
    if (!byRecord.has(id) || row.activity.taken.length > 0) byRecord.set(id, row);
  }
  return [...byRecord.values()];
}

/** The jobs that take one lock. */
export function jobsOfLock(
  survey: ClusterSnapshot,
  lane: LockView,
  jobs: readonly ListedJob[],
): readonly JobRow[] {
  const remembered = jobOfLane(lane, survey.templates.get(lane.template ?? lane.key));
  // Spaces stand between the keys of a job, but one key may have spaces too. A record has them as they were typed.
  const takesLock = (key: string): boolean =>
    [key, ...(remembered === undefined ? [] : key.split(' '))].flatMap(storedForms).includes(lane.key);
  const own = jobs.filter(({ strategy, key }) => strategy === survey.strategy && takesLock(key));
  if (own.length === 0) return remembered === undefined ? [] : [remembered];
  return own.map((job) => joined(job, remembered, survey, jobs));
}

function rowsOf(
  survey: ClusterSnapshot,
  jobs: readonly ListedJob[],
): readonly { row: JobRow; id: unknown }[] {
  const templates = [...survey.templates.values()].filter(({ isJob }) => isJob);
  const others = new Set(templates);
  const rows = jobs
    .filter(({ strategy }) => strategy === survey.strategy)
    .map((job) => {
      const template = templateOf(job, templates);
      if (template !== undefined) others.delete(template);
      return { row: joined(job, template && jobOf(template), survey, jobs), id: idOf(job) };
    });
  return [...rows, ...[...others].map((template) => ({ row: jobOf(template), id: template }))];
}

function idOf({ strategy: _, ...job }: ListedJob): string {
  return JSON.stringify(job);
}

/** A template with parameters is known by its method. */
function templateOf({ key, label }: ListedJob, templates: readonly Template[]): Template | undefined {
  return (
    templates.find(({ template }) => template === key) ??
    templates.find((each) => [each, ...each.runs].some((call) => call.label === label))
  );
}

function joined(
  job: ListedJob,
  remembered: JobRow | undefined,
  survey: ClusterSnapshot,
  all: readonly ListedJob[],
): JobRow {
  const { key, label, strategy, schedule } = job;
  const siblings = all
    .filter((other) => other.key === key && other.label !== label)
    .map((other) => other.label);
  const runs = (remembered?.runs ?? []).filter((run) => !siblings.includes(run.label));
  const row = {
    activity: { taken: [], waited: [] },
    ...remembered,
    strategy,
    template: key,
    label,
    schedule,
    runs,
  };
  if (!('status' in job)) return row;

  const { status, lastRun, nextDueAt, isStopped } = job;
  const [last, lastSuccess, failedRun] = [lastRun, job.lastSuccess, job.failedRun].map(
    (run) => run && holdOf(run, label, serverOf(run.server, survey, all)),
  );
  // Without any bars the row has columns, which a single bar would replace.
  const hasColumns = runs.length === 0 && row.activity.taken.some((taken) => taken > 0);
  // A run without an outcome is not in the record.
  const unrecorded = runs.filter(({ to, outcome }) => to > 0 && outcome === undefined);
  return {
    ...row,
    runs: hasColumns
      ? []
      : withRuns(runs, [
          last,
          lastRun?.outcome === 'running' ? failedRun : undefined,
          last?.outcome === 'succeeded' ? undefined : lastSuccess,
        ]),
    last: status === 'fine' ? latest([...unrecorded, ...(last === undefined ? [] : [last])]) : last,
    lastSuccess,
    trouble: status === 'fine' ? undefined : status,
    failedRun,
    record: { dueIn: nextDueAt && nextDueAt.getTime() - Date.now(), isStopped },
  };
}

/** Adds the recent runs that are missing, because their process has ended or can't be asked. */
export function withRuns(known: readonly Hold[], runs: readonly (Hold | undefined)[]): readonly Hold[] {
  const isMissing = (run: Hold | undefined): run is Hold =>
    run !== undefined &&
    run.to < FIFTEEN_MINUTES &&
    !known.some(({ host, from }) => host === run.host && Math.abs(from - run.from) < MAX_SAME_RUN_MS);
  return [...known, ...runs.filter(isMissing)].sort((one, other) => other.from - one.from);
}

/** The run of a server that died has no length. Only a running one ends at 0, even if its server's clock is ahead. */
function holdOf(
  { startedAt, endedAt, outcome, error, server: { host } }: JobRun,
  label: string,
  server: string,
): Hold {
  const ageOf = (time: Date): number => Math.max(1, Date.now() - time.getTime());
  if (outcome === 'running') return { host, server, label, from: ageOf(startedAt), to: 0 };
  const to = ageOf(endedAt ?? startedAt);
  const took = endedAt === undefined ? 0 : Math.max(1, endedAt.getTime() - startedAt.getTime());
  return { host, server, label, from: to + took, to, outcome, error: error && errorText(error) };
}

/** The host, and the process id too where the host may have had several processes. */
function serverOf(
  server: JobRun['server'],
  { answered, isAlone }: ClusterSnapshot,
  jobs: readonly ListedJob[],
): string {
  const isNeighbour = (other?: JobRun['server']): boolean =>
    other?.host === server.host && other.pid !== server.pid;
  const isShared =
    isAlone ||
    [...answered.values()].some(isNeighbour) ||
    jobs.some(
      (job) => 'status' in job && (isNeighbour(job.lastRun?.server) || isNeighbour(job.lastSuccess?.server)),
    );
  return isShared ? withPid(server) : server.host;
}
