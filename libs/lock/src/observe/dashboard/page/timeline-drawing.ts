import { html, nothing, svg, type SVGTemplateResult, type TemplateResult } from 'lit-html';
import { MAX_REMEMBERED_CALLS } from '../../../contracts/lock-list.js';
import type { Activity, Hold, Span } from '../../watch/model/dashboard.types.js';
import { count, duration } from '../../watch/model/formatting.js';

/*
 * The drawing parts that the overview and the page of a single lock share: headings, the time axis with its bars for holders and waiters,
 * and the icons of people to the right of the axis. The left edge of the axis is up to fifteen minutes ago, and its right edge is now.
 * Positions are percentages of the width, so the drawings fit any screen.
 */

const STEP = 10_000;
const STEPS = 90;
/** The possible lengths of the time axis, in milliseconds. Each divides into three round parts, for the labels. */
const AXIS_LENGTHS_MS = [60_000, 3 * 60_000, 6 * 60_000, STEP * STEPS];

/** The current length of the time axis in milliseconds, which all drawings on the page share. */
let axis = STEP * STEPS;

/**
 * Selects the shortest time axis that reaches `age` milliseconds back. A server that started a minute ago then fills the whole width with
 * its history.
 */
export function fitAxis(age = Infinity): void {
  axis = AXIS_LENGTHS_MS.find((length) => length >= age) ?? STEP * STEPS;
}

export function heading(text: string): TemplateResult {
  return html`<h2 class="row head"><span class="name">${text}</span></h2>`;
}

export function definitionItem(name: string, value: unknown): TemplateResult {
  return html`<div>
    <dt>${name}</dt>
    <dd>${value}</dd>
  </div>`;
}

export function moreRow(amount: number): TemplateResult | typeof nothing {
  if (amount <= 0) return nothing;
  return html`<div class="row head"><span class="name">and ${amount.toLocaleString('en')} more</span></div>`;
}

/** A hint that is shown wherever a key may be missing from the history, although the key was used a moment ago. */
export const HISTORY_LIMIT = html`<p class="second history-limit">
  A key can be missing from the history although it was just used. A server remembers only its last
  ${MAX_REMEMBERED_CALLS} calls of each key template, for up to 15 minutes, and only
  <code>redisLock()</code> shows the history of other running servers.
</p>`;

/** The vertical grid lines behind all rows: one at each third of the axis, and one for now. */
export const AXIS_LINES = html`<div class="row lines" aria-hidden="true"><i class="time"></i></div>`;

export function axisLabels(): TemplateResult {
  const unit = axis > 60_000 ? 60_000 : 1_000;
  const third = axis / 3 / unit;
  return html`<span class="time"
    ><span>${axis > 60_000 ? duration(axis) : `${axis / unit} s`} ago</span
    ><span class="first-third">${2 * third}</span><span class="second-third">${third}</span></span
  >`;
}

/** What the colours mean. */
export function legend(hasElsewhere: boolean): TemplateResult {
  const entry = (drawing: SVGTemplateResult, text: string): TemplateResult =>
    html`<li><svg width="18" height="12" aria-hidden="true">${drawing}</svg>${text}</li>`;
  const block = (className: string): SVGTemplateResult =>
    svg`<rect class=${className} fill=${className === 'hatched' ? 'url(#hatched)' : nothing} x="0.5" y="0.5" width="17" height="11" rx="2"></rect>`;
  return html`<ul class="legend" aria-label="Legend">
    ${entry(block('hold'), 'held')} ${entry(block('stuck'), 'held too long, or failed')}
    ${entry(block('hatched'), 'holder waits')}
    ${entry(svg`<path class="wait" d="M0 4.5h18v3h-18z"></path>`, 'waiting')}
    ${entry(svg`<path class="wait" d="M1 4.5h2.5v3h-2.5zM8 4.5h2.5v3h-2.5zM15 4.5h2.5v3h-2.5z"></path>`, 'turned away')}
    ${hasElsewhere ? entry(svg`<rect class="free" x="7" y="0.5" width="4" height="11" rx="1"></rect>`, 'skipped here, another server had the lock') : nothing}
  </ul>`;
}

/** The hatch pattern for the bar of a holder that is itself waiting for another lock. */
export const HATCHING = html`<svg class="spoken" aria-hidden="true">
  <pattern id="hatched" width="4.5" height="12" patternUnits="userSpaceOnUse" patternTransform="skewX(-28)">
    <rect class="wait" width="2" height="12"></rect>
  </pattern>
</svg>`;

/** Draws a hollow mark for each run of a job on another server. The length of such a run is unknown. */
export function outlines(ages: readonly number[]): readonly unknown[] {
  return ages
    .filter((age) => age <= axis)
    .map(
      (age) =>
        svg`<rect class="free" x="${positionOf(age)}%" transform="translate(-4.5)" y="10.5" width="4" height="11" rx="1"></rect>`,
    );
}

/** Wraps a drawing in the cell of a row that spans the time axis. */
export function timelineCell(drawing: unknown, height = 32): TemplateResult {
  return html`<span class="time"><svg height=${height} aria-hidden="true">${drawing}</svg></span>`;
}

/** The position on the time axis of the moment `age` milliseconds ago, in percent from the left. */
export function positionOf(age: number): number {
  return round(100 - (Math.min(Math.max(age, 0), axis) / axis) * 100);
}

function round(value: number): number {
  return Math.round(value * 100) / 100;
}

interface BarOptions {
  readonly top: number;
  readonly height: number;
  readonly class: string;
}

/**
 * The CSS class of the bar that shows one period in which a lock was held. A job's run that failed or was interrupted gets the warning
 * colour.
 */
export function classOf({ outcome = 'succeeded' }: Hold, usual: string): string {
  return outcome === 'succeeded' ? usual : 'stuck';
}

/** Draws a period of time as a bar. Even a very short period is drawn wide enough to be seen. */
export function bar({ from, to }: Span, options: BarOptions): SVGTemplateResult | typeof nothing {
  if (to > axis) return nothing;
  const start = positionOf(from);
  const width = Math.max(round(positionOf(to) - start), 0.25);
  // A very short bar is widened so that it can be seen. Keep it from sticking out past the right edge of the axis, which stands for now.
  const left = Math.min(start, 100 - width);
  const fill = options.class === 'hatched' ? 'url(#hatched)' : nothing;
  return svg`<rect class="${options.class} ${width < 0.5 ? 'thin' : ''}" fill=${fill} x="${left}%" y=${options.top} width="${width}%" height=${options.height} rx=${options.height < 20 ? 2 : 3}></rect>`;
}

/** Formats how long a call has waited. Shows nothing for 0, which is the placeholder for an unknown time of a call on another server. */
export function waitOf(waited = 0): string | typeof nothing {
  return waited === 0 ? nothing : duration(waited);
}

/** Draws a line on the time axis for each waiting call, from the start of its wait until now. */
export function waits(ages: readonly number[], height: number): readonly unknown[] {
  const pitch = Math.min(5, (height - 4) / Math.max(ages.length, 1));
  const thickness = Math.max(Math.min(3, pitch * 0.75), 0.5);
  const top = (height - pitch * (ages.length - 1) - thickness) / 2;
  return ages.map((age, row) => {
    const start = positionOf(age);
    return svg`<rect class="wait" x="${start}%" y=${round(top + row * pitch)} width="${Math.max(round(100 - start), 0.3)}%" height=${round(thickness)}></rect>`;
  });
}

/** Draws a mark on the time axis for each call that found the lock busy and gave up, or for each run of a job that failed. */
export function marks(
  ages: readonly number[],
  { top, height, class: className }: BarOptions,
): readonly unknown[] {
  return ages
    .filter((age) => age <= axis)
    .map(
      (age) =>
        svg`<rect class=${className} x="${positionOf(age)}%" y=${top} width="2.5" height=${height}></rect>`,
    );
}

interface ActivityOptions {
  /** The height of the whole drawing. */
  readonly height: number;
  /** The y position of the row's baseline. The number of acquired locks is drawn above the baseline, and the number of waiters below it. */
  readonly line: number;
  /** The maximum heights in pixels of the columns above and below the baseline. */
  readonly above: number;
  readonly below: number;
  readonly class: string;
}

/** Draws a row's activity as columns: how many locks were acquired, above the baseline, and how many calls waited, below it. */
export function activity({ taken, waited }: Activity, options: ActivityOptions): SVGTemplateResult {
  const { height, line, above, below } = options;
  const most = Math.max(...taken, 1);
  const holds = taken.map((value) => (value === 0 ? 0 : -Math.max((value / most) * above, 1.5)));
  // Waiters have the same scale in every row, so that a single waiter never looks like a crowd.
  const queues = waited.map((value) => (value === 0 ? 0 : Math.min(1 + value * 0.6, below)));
  return svg`<svg width="100%" height=${height} viewBox="${STEPS - axis / STEP} 0 ${axis / STEP} ${height}" preserveAspectRatio="none">
    <path class=${options.class} d=${columns(holds, line)}></path>
    <path class="wait" d=${columns(queues, line + 0.75)}></path>
  </svg>`;
}

export function usualActivity({ activity: steps }: { readonly activity: Activity }): SVGTemplateResult {
  return activity(steps, { height: 32, line: 19.5, above: 7, below: 6, class: 'usual' });
}

/** Builds a single SVG path for all columns of a row's chart, because ninety elements per row would make the browser slow. */
function columns(heights: readonly number[], line: number): string {
  const drawn = heights.map((height, step) =>
    height === 0 ? '' : `M${step} ${line}v${round(height)}h.8v${round(-height)}z`,
  );
  return drawn.join('');
}

/**
 * Draws a curve from each holder's bar to the next holder's bar, across the rows of the servers, to show how the lock passes between the
 * servers.
 */
export function handOffs(
  holds: readonly Hold[],
  servers: readonly string[],
  pitch: number,
): SVGTemplateResult {
  const height = servers.length * pitch;
  const middle = (hold: Hold): number => (servers.indexOf(hold.server ?? hold.host) + 0.5) * pitch;
  const shown = holds.filter(({ to }) => to <= axis);
  const curves = shown.slice(1).map((next, index) => {
    const hold = shown[index] ?? next;
    const [from, to] = [positionOf(hold.to), positionOf(next.from)];
    const bend = round((from + to) / 2);
    return `M${from} ${middle(hold)}C${bend} ${middle(hold)} ${bend} ${middle(next)} ${to} ${middle(next)}`;
  });
  return svg`<svg width="100%" height=${height} viewBox="0 0 100 ${height}" preserveAspectRatio="none">
    <path class="hand-off" d=${curves.join('')}></path>
  </svg>`;
}

/** More waiters than this are drawn as smaller icons in two rows, with their number beside them. */
const MAX_LARGE_ICONS = 4;
const MAX_SMALL_ICONS = 32;

/** The SVG path of a person's head and shoulders, 11 by 15 pixels. */
const FIGURE =
  'M5.5 0a3.25 3.25 0 1 1 0 6.5a3.25 3.25 0 1 1 0-6.5zM0 15v-2.2c0-3 2.2-5 5.5-5s5.5 2 5.5 5v2.2z';

/** Draws waiters as a queue of people to the right of the time axis. With another `className`, it draws a holder. */
export function peopleOf(waiting: number, className = 'wait'): TemplateResult | typeof nothing {
  if (waiting === 0) return nothing;
  if (waiting > MAX_LARGE_ICONS) return crowdOf(waiting);
  const figures = Array.from({ length: waiting }, (_, index) => figure(index * 13, 0, 1));
  return html`<span class="people">
    <svg class=${className} width=${waiting * 13} height="15" aria-hidden="true">${figures}</svg>
    <span class="spoken">${className === 'wait' ? `${count(waiting, 'call')} waiting:` : 'Holder:'}</span>
  </span>`;
}

function crowdOf(waiting: number): TemplateResult {
  const shown = Math.min(waiting, MAX_SMALL_ICONS);
  const front = Math.ceil(shown / 2);
  const figures = Array.from({ length: shown }, (_, index) =>
    index < front ? figure(index * 8, 0, 0.6) : figure((index - front) * 8 + 3, 11, 0.6),
  );
  return html`<span class="people">
    <svg class="wait" width=${front * 8} height="20" aria-hidden="true">${figures}</svg>
    <b class="crowd">${waiting.toLocaleString('en')}<span class="spoken"> calls waiting</span></b>
  </span>`;
}

function figure(x: number, y: number, scale: number): unknown {
  return svg`<path d=${FIGURE} transform="translate(${x} ${y}) scale(${scale})"></path>`;
}
