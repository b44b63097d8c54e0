import type { JobRecord, JobRun } from '../contracts/job-record.js';
import { count, duration } from '../observe/watch/words.js';
import { textOf } from './text.js';

const HEAD = ['  JOB', 'METHOD', 'STATE', 'LAST RUN (UTC)', 'LAST SUCCESS', 'NEXT DUE', 'TOOK'] as const;

/** A job can have thousands of keys. `--json` has more of them. */
const MAX_KEY_LENGTH = 60;

/** What `jobs` prints: a sentence for each job in trouble, then a table of all. A monitor may show only the first line. */
export function jobsText(jobs: readonly JobRecord[]): string {
  const troubles = jobs.filter(({ status }) => status !== 'fine').map(troubleOf);
  const rows = [HEAD, ...jobs.map(cellsOf)];
  const widths = HEAD.map((_, column) => Math.max(...rows.map((cells) => cells[column]?.length ?? 0)));
  return textOf([
    ...(troubles.length > 0 ? troubles : [`${count(jobs.length, 'job')}, none in trouble.`]),
    ...rows.map((cells) => cells.map((cell, column) => cell.padEnd(widths[column] ?? 0)).join('   ')),
  ]);
}

function troubleOf({ key, status, lastRun, nextDueAt }: JobRecord): string {
  const job = shortened(key);
  if (lastRun === undefined || (status === 'overdue' && lastRun.outcome !== 'running'))
    return `${job} is overdue since ${timeOf(nextDueAt)} UTC.`;
  const server = `on ${lastRun.server.host} (process ${lastRun.server.pid})`;
  if (status === 'overdue') return `${job} is overdue: its run ${server} has lasted ${lengthOf(lastRun)}.`;
  return status === 'failed'
    ? `${job} has failed ${server}${errorOf(lastRun)}.`
    : `${job} was interrupted ${server}, which died or lost the lock.`;
}

function errorOf({ error }: JobRun): string {
  if (error === undefined) return '';
  return ` with ${error.class}${error.code === undefined ? '' : ` ${error.code}`}`;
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

/** The run of a server that died has no length. */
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
