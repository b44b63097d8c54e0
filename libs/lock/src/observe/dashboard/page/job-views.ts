import { html, nothing, type TemplateResult } from 'lit-html';
import type { Hold, JobRow, LockRow } from '../../watch/model/dashboard.types.js';
import {
  duration,
  lastTime,
  logTime,
  nextTime,
  jobHeadlineOf,
  type Headline,
} from '../../watch/model/formatting.js';
import {
  bar,
  classOf,
  definitionItem,
  marks,
  outlines,
  timelineCell,
  usualActivity,
} from './timeline-drawing.js';

/**
 * Renders scheduled jobs on the dashboard, both in the overview and on the page of a job's lock. Each job shows whether its last run
 * succeeded, and if not, when it last succeeded. Times are in the browser's time zone.
 *
 * On a job's timeline, each run is a bar, which is red if the run failed. A gap means that the job didn't run. A hollow bar is a run on
 * another server, whose details are unknown. That doesn't happen with `redisLock()`, where servers can query each other. The other server's
 * name is shown only if the store has a status record for the job.
 */

/**
 * How long the dashboard expects it to take until a job's run appears in the job's status record in the store. If a run is still missing
 * after this time, its server is assumed to write no status records.
 */
const MAX_RECORD_DELAY_MS = 10_000;

export function jobsHeading(text: string, jobs: readonly JobRow[]): TemplateResult {
  return html`<h2 class="row head">
    <span class="name">${text}</span><span class="who">Last run</span><span class="held">Took</span>
    ${jobs.some(({ record }) => record !== undefined) ? html`<span class="next">Next due</span>` : nothing}
  </h2>`;
}

/**
 * Renders a job's row in the overview: its name, a timeline of its runs, its last result, and when it is due next.
 *
 * @param name - the link to the job's page
 */
export function jobRow(job: JobRow, name: TemplateResult, now: number): TemplateResult {
  const { runs, elsewhere = [], failures = [], schedule } = job;
  const drawing =
    runs.length === 0
      ? [usualActivity(job), marks(failures, { top: 10, height: 12, class: 'stuck' })]
      : runs.map((run) => bar(run, { top: 10, height: 12, class: classOf(run, 'usual') }));
  const [first, ...others] = linesOf(job, now);
  return html`<div class="row usual job">
    <span class="name"
      >${name}${schedule === undefined ? nothing : html`<span class="schedule" title=${schedule}>${schedule}</span>`}</span
    >
    ${timelineCell([drawing, outlines(elsewhere)])}
    <span class="who"
      ><span>${first}</span> ${others.map((line) => html`<span class="second">${line}</span>`)}</span
    >
    <span class="held">${tookOf(job) ?? nothing}</span>
    <span class="next ${job.record?.dueIn === undefined ? '' : 'due'}">${dueOf(job, now) ?? nothing}</span>
  </div>`;
}

function linesOf(job: JobRow, now: number): readonly unknown[] {
  const { last, trouble, failedRun, record } = job;
  if (trouble === 'overdue' && last !== undefined && outcomeOf(last) === 'running')
    return [
      html`<b class="stuck-text">overdue</b>, still running`,
      `for ${duration(last.from)} ${whenAndWhere(last, now)}`,
    ];
  if (trouble === 'overdue') {
    const before =
      last === undefined ? 'no run yet' : `last run ${outcomeOf(last)} ${whenAndWhere(last, now)}`;
    return [html`<b class="stuck-text">overdue</b> by ${duration(-(record?.dueIn ?? 0))}`, before];
  }
  // Only a job in trouble gets more than one line. Otherwise the row would grow and shrink with each run.
  if (failedRun === undefined) return [lastRunOf(job, now)];
  const success =
    job.lastSuccess === undefined ? 'no success known' : `last success ${whenAndWhere(job.lastSuccess, now)}`;
  const error =
    failedRun.error === undefined ? nothing : html`: <span class="error">${failedRun.error}</span>`;
  const [message, next] = [messageOf(job, now), nextRunOf(job)];
  const lines = [message && `message ${message}`, next && `running again ${next}`, success];
  return [[lastRunOf(job, now), error], ...lines.filter(Boolean)];
}

/** Says where to find the error message of a failed run. The message itself never leaves its server, because it can contain users' data. */
function messageOf({ failedRun }: JobRow, now: number): string | undefined {
  if (failedRun === undefined || (failedRun.outcome !== 'failed' && failedRun.error === undefined))
    return undefined;
  const { host, server = host, to } = failedRun;
  return `in the log of ${server}, around ${logTime(to, now)}`;
}

/** Describes the run that has started since the failed run, if it is still going. */
function nextRunOf({ last, failedRun }: JobRow): string | undefined {
  if (failedRun === undefined || last === undefined || outcomeOf(last) !== 'running') return undefined;
  return `on ${last.server ?? last.host}, for ${duration(last.from)}`;
}

/** The headline of a job's page. Undefined if the state of the job's lock is more informative. */
export function jobHeadline(
  jobs: readonly JobRow[],
  { key, trouble, holders }: LockRow,
): Headline | undefined {
  const [troubled] = jobs.flatMap((job) => jobHeadlineOf(job) ?? []);
  if (troubled !== undefined || trouble !== undefined) return troubled;
  const states = new Set(jobs.map(calmStateOf));
  const [first] = states.size === 1 && holders.length === 0 ? states : [];
  const state = states.has('is running') ? 'is running' : first;
  return state === undefined ? undefined : { mood: 'calm', answer: `${key} ${state}`, rest: '' };
}

function calmStateOf(job: JobRow): string | undefined {
  const { last, record } = job;
  if (last !== undefined && outcomeOf(last) === 'running') return 'is running';
  if (record?.isStopped === true) return 'is stopped';
  if (skippedAt(job) !== undefined) return undefined;
  return last === undefined ? record && 'has not run yet' : last.outcome;
}

/** Renders the information of a job's row as a list, for the page of the job's lock. */
export function jobDetails(job: JobRow, now: number): TemplateResult {
  return html`<dl aria-label="Job">
    ${definitionItem('Last run', lastRunOf(job, now))}
    ${detailsOf(job, now).map(([name, value]) => definitionItem(name, value))}
  </dl>`;
}

/** The same information as {@link jobDetails}, as lines of plain text for the button "Copy as text". */
export function jobText(job: JobRow, now: number): readonly string[] {
  return [['Last run', lastRunWords(job, now).join(' ').trim()], ...detailsOf(job, now)].map((each) =>
    each.join(': '),
  );
}

function detailsOf(job: JobRow, now: number): readonly (readonly [name: string, value: string])[] {
  const { lastSuccess, failedRun, label, schedule } = job;
  const details = {
    Threw: failedRun?.error,
    Message: messageOf(job, now),
    'Running again': nextRunOf(job),
    Took: tookOf(job),
    'Last success': lastSuccess === undefined ? 'none known' : whenAndWhere(lastSuccess, now),
    'Next due': dueOf(job, now),
    Schedule: schedule,
    Method: label,
  };
  return Object.entries(details).flatMap(([name, value]) =>
    value === undefined ? [] : [[name, value] as const],
  );
}

/**
 * How many milliseconds ago this server last skipped the job because another server was running it. The page shows that time as the job's
 * last run. Undefined if the page has better data about the last run, such as its outcome.
 */
function skippedAt({ last, elsewhere = [], record }: JobRow): number | undefined {
  const skipped = elsewhere.at(-1);
  if (record === undefined)
    return skipped !== undefined && skipped < (last?.to ?? Infinity) ? skipped : undefined;
  return last === undefined && elsewhere.some((age) => age > MAX_RECORD_DELAY_MS) ? skipped : undefined;
}

function lastRunWords(job: JobRow, now: number): readonly [outcome: string, rest: string] {
  const { last, failedRun, record } = job;
  if (failedRun !== undefined) return [outcomeOf(failedRun), whenAndWhere(failedRun, now)];
  const skipped = skippedAt(job);
  if (skipped !== undefined) return ['elsewhere,', lastTime(skipped, now)];
  if (last === undefined) return [record === undefined ? 'no run known' : 'no run yet', ''];
  return [outcomeOf(last), whenAndWhere(last, now)];
}

function lastRunOf(job: JobRow, now: number): TemplateResult {
  const [outcome, rest] = lastRunWords(job, now);
  if (rest === '') return html`<span class="second">${outcome}</span>`;
  const isWrong = outcome === 'failed' || outcome === 'interrupted';
  return html`${isWrong ? html`<b class="stuck-text">${outcome}</b>` : outcome} ${rest}`;
}

function outcomeOf({ outcome, to }: Hold): string {
  return outcome ?? (to === 0 ? 'running' : 'ran');
}

function whenAndWhere(run: Hold, now: number): string {
  const { host, server = host, to } = run;
  if (outcomeOf(run) === 'running') return `on ${server}`;
  return hasEnd(run) ? `${lastTime(to, now)} on ${server}` : `on ${server}, started ${lastTime(to, now)}`;
}

/** Whether the end time of a job's run is known. False if the server died during the run. */
function hasEnd({ from, to, outcome }: Hold): boolean {
  return from > to || outcome !== 'interrupted';
}

function tookOf(job: JobRow): string | undefined {
  const last = job.failedRun ?? job.last;
  return last === undefined || !hasEnd(last) || skippedAt(job) !== undefined
    ? undefined
    : duration(last.from - last.to);
}

function dueOf({ record }: JobRow, now: number): string | undefined {
  if (record?.dueIn !== undefined) return nextTime(record.dueIn, now);
  return record && (record.isStopped ? 'stopped' : 'no more ticks');
}
