/*
 * Builds the dashboard's job rows from two sources. A job's **record** is in the store, and has its last run
 * and its status. The processes remember the job's other runs of the last 15 minutes.
 */
import type { JobRecord, JobRun, OwnJob } from '../../contracts/job-record.js';
import { storedForms } from '../../contracts/keys/stored-key.js';
import { FIFTEEN_MINUTES } from '../../core/diagnostics/call-history.js';
import { errorText } from '../../core/diagnostics/error-summary.js';
import { jobRowOf, jobRowOfLock, latestRunOf } from './job-rows.js';
import type { LockView, TemplateStats } from './model/lock-view.js';
import type { Hold, JobRow } from './model/dashboard.types.js';
import type { ClusterSnapshot } from './snapshot/cluster-snapshot.js';
import { withPid } from './model/formatting.js';

/** A scheduled `@ExclusiveJob`: its record, or, if there is none, what this application knows about it. */
export type ListedJob = JobRecord | OwnJob;

/**
 * A job's run may be reported twice, by its process and by the store. Two reports from one host count as the same run if their starts are
 * closer than this. The starts can differ, because they are computed with the clocks of two servers.
 */
const MAX_SAME_RUN_MS = 10_000;

/**
 * Returns the jobs' records, plus the application's own jobs that have no record. A record is missing if the
 * strategy keeps none, the table doesn't exist, or the store was emptied.
 */
export function withOwnJobs(records: readonly JobRecord[], own: readonly OwnJob[]): readonly ListedJob[] {
  const hasRecord = ({ strategy, key, label, schedule }: OwnJob): boolean =>
    records.some(
      (record) =>
        record.strategy === strategy &&
        (record.label === label || (record.key === key && record.schedule === schedule)),
    );
  return [...records, ...own.filter((job) => !hasRecord(job))];
}

/** Builds the dashboard's rows for the jobs of all strategies. */
export function allJobs(
  snapshots: readonly ClusterSnapshot[],
  jobs: readonly ListedJob[],
): readonly JobRow[] {
  const rows = snapshots.flatMap((snapshot) => rowsOf(snapshot, jobs));
  // Two strategies that share a store both return the same job records, so a job could get two rows. Keep one row per job, and prefer the
  // row that has data about the job's recent runs.
  const byRecord = new Map<unknown, JobRow>();
  for (const { row, id } of rows) {
    if (!byRecord.has(id) || row.activity.taken.length > 0) byRecord.set(id, row);
  }
  return [...byRecord.values()];
}

/** The jobs that take one lock. */
export function jobsOfLock(
  snapshot: ClusterSnapshot,
  view: LockView,
  jobs: readonly ListedJob[],
): readonly JobRow[] {
  const remembered = jobRowOfLock(view, snapshot.templates.get(view.template ?? view.key));
  // Whether a job with this `key` takes the lock. If a job has several keys, `key` has all of them, joined by spaces. But a single key may
  // contain spaces too, so compare both the whole text and its parts.
  const takesLock = (key: string): boolean =>
    [key, ...(remembered === undefined ? [] : key.split(' '))].flatMap(storedForms).includes(view.key);
  const own = jobs.filter(({ strategy, key }) => strategy === snapshot.strategy && takesLock(key));
  if (own.length === 0) return remembered === undefined ? [] : [remembered];
  return own.map((job) => mergeWithRecord(job, remembered, snapshot, jobs));
}

function rowsOf(
  snapshot: ClusterSnapshot,
  jobs: readonly ListedJob[],
): readonly { row: JobRow; id: unknown }[] {
  const templates = [...snapshot.templates.values()].filter(({ isJob }) => isJob);
  const others = new Set(templates);
  const rows = jobs
    .filter(({ strategy }) => strategy === snapshot.strategy)
    .map((job) => {
      const template = templateOf(job, templates);
      if (template !== undefined) others.delete(template);
      return { row: mergeWithRecord(job, template && jobRowOf(template), snapshot, jobs), id: idOf(job) };
    });
  return [...rows, ...[...others].map((template) => ({ row: jobRowOf(template), id: template }))];
}

function idOf({ strategy: _, ...job }: ListedJob): string {
  return JSON.stringify(job);
}

/**
 * Finds the statistics for a job. Statistics are kept per key template, such as `report:<region>`, while the job has a concrete key, such
 * as `report:eu`. So if no template equals the job's key, this looks for the template that the job's method has used.
 */
function templateOf(
  { key, label }: ListedJob,
  templates: readonly TemplateStats[],
): TemplateStats | undefined {
  return (
    templates.find(({ template }) => template === key) ??
    templates.find((each) => [each, ...each.runs].some((call) => call.label === label))
  );
}

function mergeWithRecord(
  job: ListedJob,
  remembered: JobRow | undefined,
  snapshot: ClusterSnapshot,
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
    (run) => run && holdOf(run, label, serverOf(run.server, snapshot, all)),
  );
  // Whether the job ran too often to draw each run as a bar. The dashboard draws a column chart instead, but only while `runs` is empty. So
  // in that case no runs are added to `runs` below.
  const hasColumns = runs.length === 0 && row.activity.taken.some((taken) => taken > 0);
  // The finished runs that a process remembers, but that were never written to the job's record. They have no
  // `outcome`. One of them may be newer than the record's last run, and is then shown as the last run.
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
    last: status === 'fine' ? latestRunOf([...unrecorded, ...(last === undefined ? [] : [last])]) : last,
    lastSuccess,
    trouble: status === 'fine' ? undefined : status,
    failedRun,
    record: { dueIn: nextDueAt && nextDueAt.getTime() - Date.now(), isStopped },
  };
}

/**
 * Adds the recent runs in a job's record that no process has reported, because their process has ended or
 * can't be queried.
 */
export function withRuns(known: readonly Hold[], runs: readonly (Hold | undefined)[]): readonly Hold[] {
  const isMissing = (run: Hold | undefined): run is Hold =>
    run !== undefined &&
    run.to < FIFTEEN_MINUTES &&
    !known.some(({ host, from }) => host === run.host && Math.abs(from - run.from) < MAX_SAME_RUN_MS);
  return [...known, ...runs.filter(isMissing)].sort((one, other) => other.from - one.from);
}

/**
 * Converts a run from a job's record to a bar for the dashboard's timeline.
 *
 * The bar's ends, `from` and `to`, are in milliseconds ago, and `to: 0` means "still running". So a finished
 * run gets a `to` of at least 1, even if its server's clock is ahead. If the server died during the run, the
 * end is unknown, and the bar has no length.
 */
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

/** The name of a run's server: the host, and also the process id if the host may have had several processes. */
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
