import { html, nothing, svg, type SVGTemplateResult, type TemplateResult } from 'lit-html';
import { MAX_REMEMBERED_CALLS } from '../../../contracts/lock-list.js';
import type { Activity, Hold, Span } from '../../watch/model/dashboard.types.js';
import { count, duration } from '../../watch/model/formatting.js';

/*
 * Parts of both the overview and a single lock: headings, the time axis with holds and waits, and the people right of it.
 * The left edge of the axis is up to fifteen minutes ago, and its right edge is now. A time is a share of the width, so
 * drawings fit any width.
 */

const STEP = 10_000;
const STEPS = 90;
/** Lengths of the axis whose thirds are round (milliseconds). */
const AXES = [60_000, 3 * 60_000, 6 * 60_000, STEP * STEPS];

/** The length of the axis, which all drawings of one picture share. */
let axis = STEP * STEPS;

/** Takes the shortest axis that has room for this age, so that the first minute of a process fills the width. */
export function fitAxis(age = Infinity): void {
  axis = AXES.find((length) => length >= age) ?? STEP * STEPS;
}

export function heading(text: string): TemplateResult {
  return html`<h2 class="row head"><span class="name">${text}</span></h2>`;
}

export function fact(name: string, value: unknown): TemplateResult {
  return html`<div>
    <dt>${name}</dt>
    <dd>${value}</dd>
  </div>`;
}

export function more(amount: number): TemplateResult | typeof nothing {
  if (amount <= 0) return nothing;
  return html`<div class="row head"><span class="name">and ${amount.toLocaleString('en')} more</span></div>`;
}

/** Stands wherever a key may be missing, although it was used a moment ago. */
export const HISTORY_LIMIT = html`<p class="second history-limit">
  A key can be missing from the history although it was just used. A server remembers only its last
  ${MAX_REMEMBERED_CALLS} calls of each key template, for up to 15 minutes, and only
  <code>redisLock()</code> shows the history of other running servers.
</p>`;

/** Behind all rows: the thirds of the axis, and now. */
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

/** Fills the bar of a holder that itself waits for another lock. */
export const HATCHING = html`<svg class="spoken" aria-hidden="true">
  <pattern id="hatched" width="4.5" height="12" patternUnits="userSpaceOnUse" patternTransform="skewX(-28)">
    <rect class="wait" width="2" height="12"></rect>
  </pattern>
</svg>`;

/** An outline for each run of a job on another server, whose length is unknown. */
export function outlines(ages: readonly number[]): readonly unknown[] {
  return ages
    .filter((age) => age <= axis)
    .map(
      (age) =>
        svg`<rect class="free" x="${place(age)}%" transform="translate(-4.5)" y="10.5" width="4" height="11" rx="1"></rect>`,
    );
}

/** A drawing on the axis. */
export function time(drawing: unknown, height = 32): TemplateResult {
  return html`<span class="time"><svg height=${height} aria-hidden="true">${drawing}</svg></span>`;
}

/** Where an age is on the axis, from 0 to 100. */
export function place(age: number): number {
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

/** The colour of a hold. The run of a job that went wrong stands out. */
export function classOf({ outcome = 'succeeded' }: Hold, usual: string): string {
  return outcome === 'succeeded' ? usual : 'stuck';
}

/** One stretch of time, always wide enough to be seen. */
export function bar({ from, to }: Span, options: BarOptions): SVGTemplateResult | typeof nothing {
  if (to > axis) return nothing;
  const start = place(from);
  const width = Math.max(round(place(to) - start), 0.25);
  // It grows to the left, so that what goes on still ends at the line of now.
  const left = Math.min(start, 100 - width);
  const fill = options.class === 'hatched' ? 'url(#hatched)' : nothing;
  return svg`<rect class="${options.class} ${width < 0.5 ? 'thin' : ''}" fill=${fill} x="${left}%" y=${options.top} width="${width}%" height=${options.height} rx=${options.height < 20 ? 2 : 3}></rect>`;
}

/** A wait of 0 is that of another server's call, whose length is unknown. */
export function waitOf(waited = 0): string | typeof nothing {
  return waited === 0 ? nothing : duration(waited);
}

/** A line for each waiter, from when it came until now. */
export function waits(ages: readonly number[], height: number): readonly unknown[] {
  const pitch = Math.min(5, (height - 4) / Math.max(ages.length, 1));
  const thickness = Math.max(Math.min(3, pitch * 0.75), 0.5);
  const top = (height - pitch * (ages.length - 1) - thickness) / 2;
  return ages.map((age, row) => {
    const start = place(age);
    return svg`<rect class="wait" x="${start}%" y=${round(top + row * pitch)} width="${Math.max(round(100 - start), 0.3)}%" height=${round(thickness)}></rect>`;
  });
}

/** A mark for each call that was turned away, or each run that failed. */
export function marks(
  ages: readonly number[],
  { top, height, class: className }: BarOptions,
): readonly unknown[] {
  return ages
    .filter((age) => age <= axis)
    .map(
      (age) => svg`<rect class=${className} x="${place(age)}%" y=${top} width="2.5" height=${height}></rect>`,
    );
}

interface ActivityOptions {
  /** The height of the whole drawing. */
  readonly height: number;
  /** Where the lane's line is: holders stand on it, waiters hang below. */
  readonly line: number;
  /** Pixels that the holders, and the waiters, may take at most. */
  readonly above: number;
  readonly below: number;
  readonly class: string;
}

/** Locks taken, above the line, and calls that waited, below it. */
export function activity({ taken, waited }: Activity, options: ActivityOptions): SVGTemplateResult {
  const { height, line, above, below } = options;
  const most = Math.max(...taken, 1);
  const holds = taken.map((value) => (value === 0 ? 0 : -Math.max((value / most) * above, 1.5)));
  // Every row has the same scale, so that one waiter never looks like a crowd.
  const queues = waited.map((value) => (value === 0 ? 0 : Math.min(1 + value * 0.6, below)));
  return svg`<svg width="100%" height=${height} viewBox="${STEPS - axis / STEP} 0 ${axis / STEP} ${height}" preserveAspectRatio="none">
    <path class=${options.class} d=${columns(holds, line)}></path>
    <path class="wait" d=${columns(queues, line + 0.75)}></path>
  </svg>`;
}

export function usualActivity({ activity: steps }: { readonly activity: Activity }): SVGTemplateResult {
  return activity(steps, { height: 32, line: 19.5, above: 7, below: 6, class: 'usual' });
}

/** One path for all columns, because a browser is slow with ninety elements per row. */
function columns(heights: readonly number[], line: number): string {
  const drawn = heights.map((height, step) =>
    height === 0 ? '' : `M${step} ${line}v${round(height)}h.8v${round(-height)}z`,
  );
  return drawn.join('');
}

/** A row for each server, with a line from each hold to the next. */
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
    const [from, to] = [place(hold.to), place(next.from)];
    const bend = round((from + to) / 2);
    return `M${from} ${middle(hold)}C${bend} ${middle(hold)} ${bend} ${middle(next)} ${to} ${middle(next)}`;
  });
  return svg`<svg width="100%" height=${height} viewBox="0 0 100 ${height}" preserveAspectRatio="none">
    <path class="hand-off" d=${curves.join('')}></path>
  </svg>`;
}

/** More people than these are drawn smaller, in two rows, with their number. */
const MAX_LARGE = 4;
const MAX_SMALL = 32;

/** A head and shoulders, 11 by 15. */
const FIGURE =
  'M5.5 0a3.25 3.25 0 1 1 0 6.5a3.25 3.25 0 1 1 0-6.5zM0 15v-2.2c0-3 2.2-5 5.5-5s5.5 2 5.5 5v2.2z';

/** Draws the waiters as a queue to the right of now, or one holder. */
export function peopleOf(waiting: number, className = 'wait'): TemplateResult | typeof nothing {
  if (waiting === 0) return nothing;
  if (waiting > MAX_LARGE) return crowdOf(waiting);
  const figures = Array.from({ length: waiting }, (_, index) => figure(index * 13, 0, 1));
  return html`<span class="people">
    <svg class=${className} width=${waiting * 13} height="15" aria-hidden="true">${figures}</svg>
    <span class="spoken">${className === 'wait' ? `${count(waiting, 'call')} waiting:` : 'Holder:'}</span>
  </span>`;
}

function crowdOf(waiting: number): TemplateResult {
  const shown = Math.min(waiting, MAX_SMALL);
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
