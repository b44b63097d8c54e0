import { html, nothing, svg, type TemplateResult } from 'lit-html';
import type { ListedHolder, ListedWaiter } from '../../../contracts/lock-list.js';
import type { LockRow, LockDetails } from '../../watch/model/dashboard.types.js';
import {
  callerOf,
  callText,
  clock,
  count,
  duration,
  formerHolderText,
  holdTimeText,
  isHolderStuck,
  isUrgent,
  limitText,
  lossText,
  scopeText,
  sentences,
  serverOf,
  starvationText,
  lockHeadlineOf,
  wasReleased,
  type Headline,
} from '../../watch/model/formatting.js';
import {
  activity,
  AXIS_LINES,
  axisLabels,
  bar,
  classOf,
  definitionItem,
  handOffs,
  heading,
  marks,
  moreRow,
  peopleOf,
  positionOf,
  timelineCell,
  waitOf,
  waits,
} from './timeline-drawing.js';
import { jobDetails, jobHeadline, jobText } from './job-views.js';
import type { Actions, PageState } from './state.js';

/*
 * Renders the page of a single lock. The page tells whether the holder is slow or dead, and whether other keys of the same key template,
 * such as `stock:<id>`, have the same problem.
 */

/** The height of a row in pixels. */
const ROW_HEIGHT = 28;

/** The headline of a lock's page. If a job takes the lock, the headline is about the job, unless the lock itself is stuck or lost. */
export function lockHeadline({ lane, jobs = [], mayBeHeld }: LockDetails): Headline {
  if (lane.formerHolder !== undefined && lane.trouble === undefined)
    return formerHolderHeadline(lane.key, lane.formerHolder);
  const state: Headline =
    mayBeHeld === true && lane.trouble === undefined
      ? { mood: 'waiting', answer: `${lane.key} is not held by this server`, rest: '' }
      : lockHeadlineOf(lane);
  const isNews = isUrgent(lane) && !wasReleased(lane);
  const headline = (isNews ? undefined : jobHeadline(jobs, lane)) ?? state;
  const starvation = starvationText(lane);
  const loss = lane.trouble === 'lost' || lane.lostBy?.isRunning ? lossText(lane) : '';
  const rest = sentences([starvation?.answer, loss]) ?? '';
  return rest === '' ? headline : { ...headline, answer: `${headline.answer}.`, rest };
}

/** The headline in place of "is free" while the call that had the lock may still be running. */
export function formerHolderHeadline(key: string, call: NonNullable<LockRow['formerHolder']>): Headline {
  return { mood: 'waiting', answer: `${key} has no holder.`, rest: `${formerHolderText(call)}.` };
}

export function lockIntroduction(
  details: LockDetails,
  headline: TemplateResult,
  actions: Actions,
  { lockAt: now = 0, releasedToken }: PageState,
): TemplateResult {
  const { lane, jobs = [], store } = details;
  const [holder] = lane.holders;
  // Decides whether to show the release button. After the visitor has released the lock, the data may still show the old holder, for
  // example if its process is dead. So the button returns only when a different call (one with another `token`) holds the lock, and is
  // stuck too.
  const mayRelease =
    details.mayRelease &&
    (releasedToken === undefined || (holder?.token !== releasedToken && isHolderStuck(lane)));
  // Without a response from the store, the page can't know whether a call holds the lock, so it says nothing about a holder.
  if (holder === undefined && (!store.isAvailable || details.mayBeHeld === true))
    return html`${headline}${jobs.map((job) => jobDetails(job, now))}`;
  return html`
    <div class="introduction">
      <div>
        ${headline}
        ${holder === undefined && jobs.length > 0 ? nothing : html`<p>${holderSentence(lane)}</p>`}
        ${lane.isUnreported === true ? unreportedSentence(holder) : nothing}
        ${details.mayRelease || !isHolderStuck(lane) ? nothing : nextStep(details)}
      </div>
      <button @click=${() => actions.copy(lockText(details, now))}>Copy as text</button>
      ${mayRelease && holder !== undefined ? html`<button @click=${actions.askRelease}>Release…</button>` : nothing}
    </div>
    ${jobs.map((job) => jobDetails(job, now))}
    ${holder === undefined ? nothing : holderDetails(holder, actions, now)}
  `;
}

function unreportedSentence(holder: ListedHolder | undefined): TemplateResult {
  const release = holder?.token === undefined ? " Without that report, this page can't release it." : '';
  return html`<p>
    No server has reported this holder, so its method is unknown, and more calls may wait.${release}
  </p>`;
}

/** Tells the visitor how to release a stuck lock if the page has no release button. */
function nextStep({ lane, releasedBy }: LockDetails): TemplateResult | typeof nothing {
  if (releasedBy === undefined) return nothing;
  const step =
    releasedBy === 'command' ? 'npx nestjs-distributed-lock release' : 'LockService.forceRelease()';
  return html`<p>To release it, use <code>${step}</code> with the key <code>${lane.key}</code>.</p>`;
}

function holderSentence({ trouble, holders, holds, holdTime }: LockRow): TemplateResult {
  const [holder] = holders;
  const usually = holdTime === undefined ? '' : ` ${holdTimeText(holdTime, 'sentence')}.`;
  if (holder === undefined) return html`It has no holder.${usually}`;
  const { held, process } = holder;
  const { host, name = host } = process;
  const others =
    holders.length > 1 ? ` It shares the lock with ${count(holders.length - 1, 'other call')}.` : '';
  /**
   * Whether the page's timeline has a row for the holder. That row already says whether the holder's process is alive, but on phones it has
   * no room for that. So if there is a row, the same information below gets the CSS class `phone`, which shows it only on phones.
   */
  const hasRow = holds.length > 0;
  const since = held === undefined ? ' holds it' : html` has held it for <b>${duration(held)}</b>`;
  return html`${trouble === 'lost' ? 'Now ' : nothing}<b>${callerOf(holder)}</b>${name === '' ? nothing : html` on <b>${name}</b>`}${since}.${others}${usually}
    <span class=${hasRow ? 'phone' : ''}>${healthOf(holder)}</span>`;
}

function healthOf({ process, remaining }: ListedHolder): string {
  if (process.pid === 0) return '';
  if (process.isAsked === false)
    return remaining === undefined ? '' : `Its lease ends in ${duration(remaining)} unless it is renewed.`;
  if (!process.answers) {
    const end = remaining === undefined ? '' : ` Its lease ends in ${duration(remaining)}.`;
    return `The process does not answer.${end}`;
  }
  return remaining === undefined ? 'The process is alive.' : 'The process is alive: it renews its lease.';
}

function holderDetails(holder: ListedHolder, { copy }: Actions, now: number): TemplateResult {
  const { trace, process, held, token } = holder;
  const limit = limitText(holder);
  const traceButton = (id: string) =>
    html`<button class="trace" title="Copy" @click=${() => copy(id)}><code>${id}</code></button>`;
  return html`<dl>
    ${trace === undefined ? nothing : definitionItem('Trace', traceButton(trace))}
    ${process.pid === 0 ? nothing : definitionItem('Process', `${process.pid} on ${process.host}`)}
    ${held === undefined ? nothing : definitionItem('Held since', clock(now - held))}
    ${token === undefined ? nothing : definitionItem('Fencing token', token)}
    ${limit === '' ? nothing : definitionItem('Limit', limit)}
  </dl>`;
}

/** Whether the lock belongs to a job, and has nothing to draw on the time axis. */
export function isIdleJob({ jobs = [], lane, siblings }: LockDetails): boolean {
  const { holders, waiters, holds, activity: steps } = lane;
  const hasHolds = holds.some(({ to }) => positionOf(to) > 0) || steps.taken.some((taken) => taken > 0);
  return jobs.length > 0 && !hasHolds && holders.length + waiters.length + siblings.length === 0;
}

export function lockCard({ lane, queue, moreQueued, siblings, coverage }: LockDetails): TemplateResult {
  const turnedAway = lane.waiters.filter(({ turnedAwayCount }) => turnedAwayCount > 0);
  const hasWaiters = queue.length > 0 || turnedAway.length > 0;
  return html`<section class="card single" aria-label="One lock">
    ${AXIS_LINES}
    <div class="row axis"><span class="name">Holders</span>${axisLabels()}<b class="who">Now</b></div>
    ${lane.holds.length === 0 ? crowdedRow(lane, coverage === undefined ? 'all servers' : 'this server') : holderRows(lane)}
    ${hasWaiters ? heading('Waiters') : nothing} ${queue.map(queueRow)} ${moreRow(moreQueued)}
    ${turnedAway.map(
      ({ label, turnedAway: ages, turnedAwayCount }) =>
        html`<div class="row queued">
          <span class="name second">Turned away</span
          >${timelineCell(marks(ages, { top: 9, height: 10, class: 'wait' }), ROW_HEIGHT)}
          <span class="who"
            ><b class="figure">${turnedAwayCount.toLocaleString('en')}</b
            ><span class="phone second">turned away</span
            ><span class="label">${callerOf({ label })}</span></span
          >
        </div>`,
    )}
    ${siblings.length === 0 ? nothing : heading(`Other keys of ${lane.template ?? lane.key}`)}
    ${siblings.map(
      ({ key, holds, holdTime }) =>
        html`<div class="row sibling">
          <span class="name" title=${key}>${ownPart(key, lane.template)}</span>
          ${timelineCell(
            holds.map((hold) => bar(hold, { top: 8, height: 12, class: classOf(hold, 'usual') })),
            ROW_HEIGHT,
          )}
          <span class="who second">${holdTimeText(holdTime)}</span>
        </div>`,
    )}
  </section>`;
}

/** Strips the fixed start of a key template from a key: `stock:42` with the template `stock:<id>` gives `42`. */
function ownPart(key: string, template = ''): string {
  const fixed = template.split('<')[0] ?? '';
  return key.startsWith(fixed) && key.length > fixed.length ? key.slice(fixed.length) : key;
}

/** Draws a row for each server, with a bar for each time that the server has held the lock, and its current holders. */
function holderRows({ holds, holders, trouble }: LockRow): TemplateResult {
  const names = holds.map(({ host, server = host }) => server);
  const servers = [...new Set([...names, ...holders.map(({ process }) => serverOf(process))])].sort();
  const drawings = servers.map((server, row) => {
    const top = row * ROW_HEIGHT + 4;
    return holds
      .filter((_, index) => names[index] === server)
      .map((hold) => {
        const isStuck = hold.to === 0 && isHolderStuck({ trouble });
        const drawn = bar(hold, { top, height: 20, class: isStuck ? 'stuck' : classOf(hold, 'hold') });
        // Write the method's name only on the bar of a current holder that covers a third of the time axis. A shorter bar has no room for
        // the name.
        const label =
          hold.to === 0 && positionOf(hold.from) < 67
            ? svg`<text x="${positionOf(hold.from)}%" dx="8" y=${top + 14}>${hold.label}</text>`
            : nothing;
        return [drawn, label];
      });
  });
  return html`<div class="row hosts">
    <span class="name">${servers.map(serverName)}</span>
    ${timelineCell([handOffs(holds, servers, ROW_HEIGHT), drawings], servers.length * ROW_HEIGHT)}
    <span class="who">
      ${servers.map((server) => html`<span>${holders.filter(({ process }) => serverOf(process) === server).map((holder) => holderNow(holder, trouble))}</span>`)}
    </span>
  </div>`;
}

/** Renders a server's name. A long name is cut off at its start, because the names of servers usually differ at the end. */
function serverName(server: string): TemplateResult {
  return html`<span class="server" title=${server}><bdi>${server}</bdi></span>`;
}

/** Describes a current holder and the health of its process. Each upstroke of the sawtooth icon stands for a renewal of the lease. */
function holderNow({ held, process, remaining }: ListedHolder, trouble: LockRow['trouble']): TemplateResult {
  const age = html`<b class=${isHolderStuck({ trouble }) ? 'stuck-text' : ''}
    >${held === undefined ? 'held' : duration(held)}</b
  >`;
  if (process.pid === 0) return age;
  if (process.isAsked === false)
    return remaining === undefined ? age : html`${age} lease: ${duration(remaining)} left`;
  if (!process.answers) {
    const end = remaining === undefined ? '' : `, its lease ends in ${duration(remaining)}`;
    return html`${age} <span class="stuck-text">does not answer${end}</span>`;
  }
  if (remaining === undefined) return html`${age} alive`;
  return html`${age}
    <svg width="78" height="11" aria-hidden="true">
      <path class="renewals" d="M0 1${'l11 9v-9'.repeat(6)}l11 9"></path>
    </svg>
    alive, renews its lease`;
}

/**
 * Draws how often a lock was taken over time, as a column chart. It is used for a lock that was taken too often to give each call its own
 * bar, as {@link holderRows} does.
 */
function crowdedRow({ activity: steps, holdTime }: LockRow, servers: string): TemplateResult {
  return html`<div class="row sibling">
    <span class="name">${servers}</span>
    ${timelineCell(activity(steps, { height: 52, line: 25.5, above: 20, below: 19, class: 'hold' }), 52)}
    <span class="who second">${holdTimeText(holdTime)}</span>
  </div>`;
}

function queueRow(waiter: ListedWaiter, place: number): TemplateResult {
  const { process, waited, holds } = waiter;
  const limit = limitText(waiter);
  const also = [
    ...(limit === '' ? [] : [`limit: ${limit}`]),
    ...holds.map(({ key, waiting }) => `holds ${key}${waiting === 0 ? '' : `, ${waiting} wait`}`),
  ].join('; ');
  return html`<div class="row queued">
    <span class="name second">${serverName(serverOf(process))}</span
    >${timelineCell(waits([waited], ROW_HEIGHT), ROW_HEIGHT)}
    <span class="who">
      ${peopleOf(1)}<span class="second">${place + 1}</span>
      <span class="label">${callerOf(waiter)} <span class="also">${also}</span></span>
    </span>
    <span class=${process.answers ? 'waited' : 'waited silent'}
      >${process.answers ? waitOf(waited) : 'does not answer'}</span
    >
  </div>`;
}

/** The dialog that asks for confirmation before a release, because the holder may still be running. */
export function releaseDialog(
  { lock, isReleasing }: PageState,
  { cancelRelease: keep, release }: Actions,
): TemplateResult | typeof nothing {
  if (!isReleasing || lock === undefined || lock === 'gone') return nothing;
  const [holder] = lock.lane.holders;
  const [next] = lock.queue;
  if (holder === undefined) return nothing;
  const method = callerOf(holder);
  return html`<dialog aria-labelledby="question" @close=${keep}>
    <h2 id="question">Take ${lock.lane.key} away from ${serverOf(holder.process) || method}?</h2>
    <p>
      ${
        holder.process.answers
          ? `${method} goes on running, because nothing can stop it from outside. Until it ends or reacts to its abort signal, two calls may run at the same time.`
          : `${method} may still be running, although its process does not answer. If you release the lock, two calls may run at the same time.`
      }
    </p>
    <p class="second">
      ${
        next === undefined
          ? `No call waits for it${scopeText(lock.coverage)}.`
          : `Next in line: ${callText(next)}. It may hang at the same place.`
      }
    </p>
    <form method="dialog">
      <button autofocus>Keep it</button
      ><button class="danger" type="button" @click=${release}>Release</button>
    </form>
  </dialog>`;
}

/** The lock's state as plain text, for the button "Copy as text". */
export function lockText(details: LockDetails, now: number): string {
  const { lane, jobs = [], queue, moreQueued } = details;
  const usually = lane.holdTime === undefined ? '' : `, ${holdTimeText(lane.holdTime)}`;
  const holders = lane.holders.map((holder) => {
    const { process, held, trace, token } = holder;
    const pid = process.pid === 0 || process.name !== undefined ? '' : ` (process ${process.pid})`;
    return [
      `Holder: ${callText(holder)}${pid}`,
      ...(held === undefined ? [] : [`held since ${clock(now - held)}, for ${duration(held)}${usually}`]),
      ...(trace === undefined ? [] : [`trace ${trace}`]),
      ...(token === undefined ? [] : [`token ${token}`]),
      ...(process.answers ? [] : ['does not answer']),
    ].join(', ');
  });
  const waiters = queue.map(
    (waiter, place) => `${place + 1}. ${callText(waiter)}, ${duration(waiter.waited)}`,
  );
  const { answer, rest } = lockHeadline(details);
  return [
    rest === '' ? `${answer}.` : `${answer} ${rest}`,
    ...jobs.flatMap((job) => jobText(job, now)),
    ...holders,
    ...(waiters.length === 0 ? [`No call waits${scopeText(details.coverage)}.`] : ['Waiting:', ...waiters]),
    ...(moreQueued === 0 ? [] : [`and ${moreQueued} more`]),
  ].join('\n');
}
