import { html, nothing, svg, type TemplateResult } from 'lit-html';
import { repeat } from 'lit-html/directives/repeat.js';
import type { ListedHolder } from '../../../contracts/lock-list.js';
import type {
  JobRow,
  LockRow,
  Overview,
  TemplateRow,
  WaiterGroup,
} from '../../watch/model/dashboard.types.js';
import {
  callerOf,
  callText,
  duration,
  formerHolderText,
  holdTimeText,
  isUrgent,
  onHost,
  rate,
  lockHeadlineOf,
} from '../../watch/model/formatting.js';
import {
  activity,
  AXIS_LINES,
  axisLabels,
  bar,
  classOf,
  heading,
  marks,
  moreRow,
  peopleOf,
  timelineCell,
  usualActivity,
  waitOf,
  waits,
} from './timeline-drawing.js';
import { jobRow, jobsHeading } from './job-views.js';
import { idOf, lockAddress, searchAddress } from './state.js';

/*
 * Renders the overview of all locks. The section "As usual" has one row for each key template, such as `stock:<id>`, which sums up its
 * healthy locks. The section "Held now" lists the healthy locks that are held. With `typeormLock()` and `quorumLock()`, a lock appears
 * there after a second. With `redisLock()` and in memory, it appears after 30 seconds.
 */

/** The table of all locks: the locks in trouble, the healthy locks, and the jobs. */
export function overviewCard(overview: Overview, lockRows: readonly LockRow[], now: number): TemplateResult {
  const { moreTroubled, templates, moreTemplates, jobs, found, moreFound = 0, heldOver } = overview;
  const { held = [], moreHeld = 0 } = found === undefined ? overview : {};
  const heldTitle = heldOver === undefined ? 'Held now' : `Held for over ${duration(heldOver)}`;
  const isSearch = found !== undefined;
  const troubledJobs = jobs.filter(({ trouble }) => trouble !== undefined);
  const otherJobs = jobs.filter(({ trouble }) => trouble === undefined);
  const jobRows = (title: string, rows: readonly JobRow[]): unknown => [
    rows.length > 0 ? jobsHeading(title, rows) : nothing,
    repeat(
      rows,
      (job) => `${nameOf(job)} ${job.schedule}`,
      (job) => jobRow(job, jobName(job), now),
    ),
  ];
  const hasTrouble = lockRows.length + troubledJobs.length > 0;
  const turnsAway = [...lockRows, ...templates].some(({ turnedAway }) => turnedAway > 0);
  return html`<section class="card" aria-label="Locks">
    ${AXIS_LINES} ${axis(turnsAway)}
    ${repeat(lockRows, idOf, (lane, place) => (place === 0 && isUrgent(lane) ? expandedLock(lane) : lockRow(lane)))}
    ${moreRow(isSearch ? moreFound : moreTroubled)} ${jobRows('Jobs in trouble', troubledJobs)}
    ${isSearch && lockRows.length + jobs.length === 0 ? html`<p class="row head"><span class="name">No lock was found.</span></p>` : nothing}
    ${held.length > 0 ? [heading(heldTitle), repeat(held, idOf, lockRow), moreRow(moreHeld)] : nothing}
    ${(hasTrouble || held.length > 0) && templates.length > 0 ? heading('As usual') : nothing}
    ${repeat(templates, nameOf, templateRow)} ${moreRow(moreTemplates)} ${jobRows('Jobs', otherJobs)}
  </section>`;
}

/** The maximum number of holders that the overview shows for one lock. */
const MAX_HOLDERS = 5;

function axis(turnsAway: boolean): TemplateResult {
  return html`<div class="row axis">
    ${axisLabels()}<b class="who">Now</b><span class="waited">Wait</span><span class="held">Held</span>
    ${turnsAway ? html`<span class="away">Turned away</span>` : nothing}
  </div>`;
}

/** Renders the lock with the most serious trouble in expanded form, with a row for each holder and for each method that waits. */
function expandedLock(lane: LockRow): TemplateResult {
  const { key, strategy, holders, holds, waiters, trouble, holdTime } = lane;
  const [{ trace } = {}] = holders;
  const past = holds
    .filter(({ to }) => to > 0)
    .map((hold) => bar(hold, { top: 11, height: 20, class: classOf(hold, 'hold') }));
  const className = trouble === 'lost' ? 'hold' : 'stuck';
  const holderRow = (holder: ListedHolder, place: number): TemplateResult => {
    const now = bar({ from: holder.held ?? 0, to: 0 }, { top: 11, height: 20, class: className });
    return html`<div class="row holder">
      ${timelineCell([place === 0 ? past : nothing, now], 42)}
      <span class="who">
        ${peopleOf(1, className)}
        <span class="label">
          ${trouble === 'lost' ? 'now ' : nothing}<b>${callerOf(holder)}</b
          ><span>${onHost(holder.process)}</span>
          ${holder.process.answers ? nothing : html`<span class="stuck-text">does not answer</span>`}
        </span>
      </span>
      <span class="held">
        <b class="${className}-text">${holder.held === undefined ? nothing : duration(holder.held)}</b>
        ${holdTime === undefined ? nothing : html`<span class="second">${holdTimeText(holdTime)}</span>`}
      </span>
    </div>`;
  };
  return html`<section class="open">
    <div class="title">
      <a href=${lockAddress(key, strategy)} title=${key}>${key}</a>
      <span class="second">
        ${trouble === 'lost' && lane.lostBy !== undefined ? nothing : troubleLine(lane)}
        ${trace === undefined || trouble !== 'stuck' ? nothing : html`trace <code>${trace.slice(0, 8)}</code>`}
      </span>
    </div>
    <div>
      ${trouble === 'lost' || lane.lostBy?.isRunning ? lostRow(lane) : nothing}
      ${holders.length === 0 ? html`<div class="row holder">${timelineCell(past, 42)}</div>` : nothing}
      ${holders.slice(0, MAX_HOLDERS).map(holderRow)} ${moreRow(holders.length - MAX_HOLDERS)}
      ${waiters.map(groupRow)}
    </div>
  </section>`;
}

/** The row of the call that has lost the lock. It is shown above the row of the current holder. */
function lostRow({ lostBy, isReleased }: LockRow): TemplateResult | typeof nothing {
  if (lostBy === undefined) return nothing;
  const loss = isReleased === true ? 'released' : 'lost it';
  return html`<div class="row holder lost">
    <span class="who">
      <span class="label">
        <b>${callerOf(lostBy)}</b><span>${onHost(lostBy.process)}</span>
        <span class="stuck-text">${loss}, ${lostBy.isRunning ? 'still runs' : 'has ended'}</span>
      </span>
    </span>
  </div>`;
}

/** What is wrong with a lock. */
function troubleLine(lane: LockRow): string {
  const { key, trouble, lostBy, starves, rate: perSecond } = lane;
  if (trouble === 'lost' && lostBy !== undefined) return lossLine(lane);
  const keeps = `${starves?.waitingOn === undefined ? '' : 'its waiter '}keeps a connection`;
  if (trouble === 'stuck') return starves === undefined ? 'stuck' : `stuck, and ${keeps}`;
  if (trouble === 'crowded' && starves !== undefined) return keeps;
  if (trouble === 'crowded' && perSecond === 0 && lane.holders.length === 0) return 'calls wait';
  if (trouble === 'crowded')
    return perSecond === 0 ? 'crowded' : ['crowded, but moving', rate(perSecond)].filter(Boolean).join(': ');
  return trouble === 'stuck behind' || trouble === 'lost'
    ? lockHeadlineOf(lane).answer.slice(key.length + 1)
    : '';
}

function lossLine({ isReleased, lostBy }: LockRow): string {
  return lostBy === undefined
    ? ''
    : `${isReleased === true ? 'released from' : 'lost by'} ${callText(lostBy)}`;
}

function holderLine({ trouble, holders: [holder], formerHolder, isUnchecked }: LockRow): string {
  if (formerHolder !== undefined) return formerHolderText(formerHolder);
  if (holder === undefined) return isUnchecked === true ? 'no holder found' : 'free';
  const isKnown = holder.label !== undefined || holder.process.pid !== 0;
  return `${trouble === 'lost' ? 'now ' : ''}${isKnown ? callerOf(holder) : 'held'}${onHost(holder.process)}`;
}

function groupRow({
  label,
  count: waiting,
  waits: ages,
  turnedAway,
  turnedAwayCount,
}: WaiterGroup): TemplateResult {
  return html`<div class="row group">
    ${timelineCell([waits(ages, 24), marks(turnedAway, { top: 10.5, height: 3, class: 'wait' })], 24)}
    <span class="who">${peopleOf(waiting)}<span class="label">${callerOf({ label })}</span></span>
    <span class="waited">${waitOf(ages[0])}</span>
    <span class="away">${turnedAwayCount === 0 ? nothing : turnedAwayCount.toLocaleString('en')}</span>
  </div>`;
}

/** Renders a lock in a single row, as a timeline that shows when the lock was held above a baseline, and its waiting calls below. */
function lockRow(lane: LockRow): TemplateResult {
  const { key, strategy, trouble, holders, holds, waiting, waiters, turnedAway } = lane;
  const isCrowded = (trouble === 'crowded' && lane.rate > 0) || holds.length === 0;
  const held = holders[0]?.held;
  const loss = trouble !== 'lost' && lane.lostBy?.isRunning ? lossLine(lane) : '';
  const lines = [troubleLine(lane), loss, holderLine(lane)].filter(Boolean);
  const longest = waiters[0]?.waits[0];
  const methods = waiters
    .filter(({ count }) => waiting === 0 || count > 0)
    .map(callerOf)
    .join(', ');
  const className = trouble === 'stuck' ? 'stuck' : trouble === 'stuck behind' ? 'hatched' : 'hold';
  const bars = holds.map((hold) =>
    bar(hold, { top: 13.5, height: 12, class: hold.to === 0 ? className : classOf(hold, 'hold') }),
  );
  const queue = isCrowded ? lane.activity : { taken: [], waited: lane.activity.waited };
  return html`<div class="row lane">
    <span class="name">
      <a href=${lockAddress(key, strategy)} title=${key}>${key}</a
      >${lines.map((line) => html`<span class="second" title=${line}>${line}</span>`)}
    </span>
    ${timelineCell([activity(queue, { height: 52, line: 25.5, above: 14, below: 19, class: 'hold' }), isCrowded ? nothing : bars], 52)}
    <span class="who">
      ${peopleOf(waiting)}
      ${waiting > 4 || methods === '' ? nothing : html`<span class="label" title=${methods}>${methods}</span>`}
    </span>
    <span class="waited">${waitOf(longest)}</span>
    <span class="held">${held === undefined ? nothing : duration(held)}</span>
    <span class="away">${turnedAway === 0 ? nothing : turnedAway.toLocaleString('en')}</span>
  </div>`;
}

function templateRow(row: TemplateRow): TemplateResult {
  const { waiting, wait, held, turnedAway, leader } = row;
  const drawing =
    leader === undefined
      ? usualActivity(row)
      : bar({ from: held ?? 0, to: 0 }, { top: 14, height: 4, class: 'usual' });
  return html`<div class="row usual">
    <span class="name">${templateName(row)}<span class="pace">${paceOf(row)}</span></span>
    ${timelineCell(drawing)}
    <span class="who">${peopleOf(waiting)}</span>
    <span class="waited">${leader === undefined && wait !== undefined ? duration(wait) : nothing}</span>
    <span class="held">${held === undefined ? nothing : duration(held)}</span>
    <span class="away">${turnedAway === 0 ? nothing : turnedAway.toLocaleString('en')}</span>
  </div>`;
}

type Named = Pick<TemplateRow, 'strategy' | 'template'>;

/** A unique id for a row. It includes the strategy, because two strategies can have the same key template. */
function nameOf({ strategy, template }: Named): string {
  return `${strategy} ${template}`;
}

/** A link to the locks of a key template. The part before the first placeholder is emphasized. */
function templateName({ strategy, template }: Named): TemplateResult {
  const start = template.indexOf('<');
  if (start === -1) return html`<a href=${lockAddress(template, strategy)}>${template}</a>`;
  const fixed = template.slice(0, start);
  return html`<a href=${searchAddress(fixed)}
    >${fixed}<span class="second">${template.slice(start)}</span></a
  >`;
}

/**
 * The link from a job's row to its lock. For a job with a schedule, the field `template` holds the real key, so a `<` in it is no
 * placeholder.
 */
function jobName(job: JobRow): TemplateResult {
  const { template: key, strategy, schedule } = job;
  return schedule === undefined
    ? templateName(job)
    : html`<a href=${lockAddress(key, strategy)} title=${key}>${key}</a>`;
}

function paceOf({ limit = 1, holding, rate: perSecond, leader }: TemplateRow): unknown {
  if (leader !== undefined) return `${leader} leads`;
  if (limit === 1 || limit > 10) return limit === 1 ? rate(perSecond) : `${holding} of ${limit}`;
  const squares = Array.from({ length: limit }, (_, place) => {
    const isTaken = place < holding;
    return svg`<rect class=${isTaken ? 'usual' : 'free'} x=${place * 8 + 0.5} y="0.5" width="5" height="9" rx="1"></rect>`;
  });
  return html`<svg width=${limit * 8 - 2} height="10" role="img" aria-label="${holding} of ${limit} hold it">
    ${squares}
  </svg>`;
}
