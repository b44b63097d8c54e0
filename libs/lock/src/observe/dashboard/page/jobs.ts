import { html, nothing, type TemplateResult } from 'lit-html';
import type { Hold, JobRow } from '../../watch/picture.types.js';
import { duration, lastTime } from '../../watch/words.js';
import { bar, classOf, fact, marks, outlines, time, usualActivity } from './drawing.js';

/*
 * Jobs, in the overview and on the page of their lock: did the last run succeed, and if not, which one did?
 */

export function jobsHeading(text: string): TemplateResult {
  return html`<h2 class="row head">
    <span class="name">${text}</span><span class="who">Last run</span><span class="held">Took</span>
  </h2>`;
}

/** @param name - the link to its page */
export function jobRow(job: JobRow, name: TemplateResult, now: number): TemplateResult {
  const { runs, elsewhere = [], failures = [], trouble } = job;
  const drawing =
    runs.length === 0
      ? [usualActivity(job), marks(failures, { top: 10, height: 12, class: 'stuck' })]
      : runs.map((run) => bar(run, { top: 10, height: 12, class: classOf(run, 'usual') }));
  const took = tookOf(job);
  return html`<div class="row usual job">
    <span class="name">${name}</span>
    ${time([drawing, outlines(elsewhere)])}
    <span class="who">
      <span>${lastRunOf(job, now)}</span>
      ${trouble === undefined ? nothing : html`<span class="second">${lastSuccessOf(job, now)}</span>`}
    </span>
    <span class="held">${took === undefined ? nothing : duration(took)}</span>
  </div>`;
}

/** What the row of a job says, for the page of its lock. */
export function jobFacts(job: JobRow, now: number): TemplateResult {
  const { lastSuccess } = job;
  const took = tookOf(job);
  return html`<dl aria-label="Job">
    ${fact('Last run', lastRunOf(job, now))} ${took === undefined ? nothing : fact('Took', duration(took))}
    ${lastSuccess === undefined ? nothing : fact('Last success', whenAndWhere(lastSuccess, now))}
  </dl>`;
}

/** The same for a message to a colleague. */
export function jobText({ last, lastSuccess }: JobRow, now: number): readonly string[] {
  return [
    ...(last === undefined ? [] : [`Last run: ${outcomeOf(last)} ${whenAndWhere(last, now)}`]),
    ...(lastSuccess === undefined ? [] : [`Last success: ${whenAndWhere(lastSuccess, now)}`]),
  ];
}

/** When this server skipped the job, if that was after its last run. */
function skippedAt({ last, elsewhere = [] }: JobRow): number | undefined {
  const skipped = elsewhere.at(-1);
  return skipped !== undefined && (last === undefined || skipped < last.to) ? skipped : undefined;
}

function lastRunOf(job: JobRow, now: number): unknown {
  const { last } = job;
  const skipped = skippedAt(job);
  if (skipped !== undefined) return `elsewhere, ${lastTime(skipped, now)}`;
  if (last === undefined) return html`<span class="second">no run yet</span>`;
  const outcome = outcomeOf(last);
  const word = classOf(last, '') === '' ? outcome : html`<b class="stuck-text">${outcome}</b>`;
  return html`${word} ${whenAndWhere(last, now)}`;
}

function lastSuccessOf({ lastSuccess }: JobRow, now: number): string {
  return lastSuccess === undefined ? 'no success known' : `last success ${whenAndWhere(lastSuccess, now)}`;
}

function outcomeOf({ outcome, to }: Hold): string {
  return outcome ?? (to === 0 ? 'running' : 'ran');
}

function whenAndWhere(run: Hold, now: number): string {
  const { host, server = host, to } = run;
  return outcomeOf(run) === 'running' ? `on ${server}` : `${lastTime(to, now)} on ${server}`;
}

function tookOf(job: JobRow): number | undefined {
  const { last } = job;
  return last === undefined || skippedAt(job) !== undefined ? undefined : last.from - last.to;
}
