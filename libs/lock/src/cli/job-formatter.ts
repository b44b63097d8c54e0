import type { JobRecord, JobRun } from '../contracts/job-record.js';
import { errorText } from '../core/diagnostics/error-summary.js';
import { count, duration } from '../observe/watch/model/formatting.js';
import { formatLines } from './lock-formatter.js';

const HEAD = ['  JOB', 'METHOD', 'STATE', 'LAST RUN (UTC)', 'LAST SUCCESS', 'NEXT DUE', 'TOOK'] as const;

/**
 * The printed key of a job is cut off at this length, because it lists all of the job's lock keys, which can be thousands. The output of
 * `--json` shows more of them.
 */
const MAX_KEY_LENGTH = 60;

/**
 * Formats the output of the command `jobs`: a sentence for each job in trouble, then a table of all jobs. The sentences come first, because
 * a monitoring tool may show only the first line.
 */
export function formatJobs(jobs: readonly JobRecord[]): string {
  const troubles = jobs.filter(({ status }) => status !== 'fine').map(troubleOf);
  const rows = [HEAD, ...jobs.map(cellsOf)];
  const widths = HEAD.map((_, column) => Math.max(...rows.map((cells) => cells[column]?.length ?? 0)));
  return formatLines([
    ...(troubles.length > 0 ? troubles : [`${count(jobs.length, 'job')}, none in trouble.`]),
    ...rows.map((cells) => cells.map((cell, column) => cell.padEnd(widths[column] ?? 0)).join('   ')),
  ]);
}

function troubleOf({ key, lastRun, failedRun, nextDueAt }: JobRecord): string {
  const job = shortened(key);
  if (failedRun === undefined) {
    return lastRun?.outcome === 'running'
      ? `${job} is overdue: its run ${onServer(lastRun)} has lasted ${lengthOf(lastRun)}.`
      : `${job} is overdue since ${timeOf(nextDueAt)} UTC.`;
  }
  const { outcome, error, endedAt } = failedRun;
  if (outcome === 'interrupted')
    return `${job} was interrupted ${onServer(failedRun)}, which died or lost the lock.`;
  const thrown = error === undefined ? '' : ` with ${errorText(error)}`;
  return `${job} has failed ${onServer(failedRun)}${thrown}. See that server's log around ${timeOf(endedAt)} UTC.`;
}

function onServer({ server }: JobRun): string {
  return `on ${server.host} (process ${server.pid})`;
}

function cellsOf(job: JobRecord): readonly string[] {
  const { key, label, status, lastRun, lastSuccess, nextDueAt, isStopped } = job;
  return [
    `${status === 'fine' ? ' ' : '!'} ${shortened(key)}`,
    label,
    status === 'fine' ? (lastRun?.outcome ?? 'not run yet') : status,
    timeOf(lastRun?.startedAt),
    timeOf(lastSuccess?.startedAt),
    isStopped ? 'stopped' : timeOf(nextDueAt),
    lengthOf(lastRun),
  ];
}

/** Formats how long a job's run took, or has taken so far. Returns `-` if the end of the run is unknown, as when its server died. */
function lengthOf(run: JobRun | undefined): string {
  if (run?.outcome === 'running')
    return `${duration(Math.max(0, Date.now() - run.startedAt.getTime()))} so far`;
  return run?.endedAt === undefined
    ? '-'
    : duration(Math.max(0, run.endedAt.getTime() - run.startedAt.getTime()));
}

function shortened(key: string): string {
  return key.length > MAX_KEY_LENGTH ? `${key.slice(0, MAX_KEY_LENGTH - 1)}…` : key;
}

function timeOf(time: Date | undefined): string {
  return time?.toJSON()?.slice(0, 19).replace('T', ' ') ?? '-';
}
