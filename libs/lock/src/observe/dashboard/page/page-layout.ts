/** Renders the dashboard's whole page: the header, the headline and the footer, around either the overview or a single lock. */
import { html, nothing, svg, type TemplateResult } from 'lit-html';
import type { LockRow, Overview, StoreState } from '../../watch/model/dashboard.types.js';
import {
  ago,
  clock,
  count,
  duration,
  headlineOf,
  isUnused,
  type Headline,
} from '../../watch/model/formatting.js';
import { fitAxis, HATCHING, HISTORY_LIMIT, legend } from './timeline-drawing.js';
import {
  formerHolderHeadline,
  isIdleJob,
  lockCard,
  lockHeadline,
  lockIntroduction,
  releaseDialog,
} from './lock-details-view.js';
import { overviewCard } from './overview.js';
import { receivedAtOf, type Actions, type PageState } from './state.js';

export interface PageView {
  /** The title of the browser's tab. */
  readonly title: string;
  /** How serious the worst problem is. This selects the icon of the browser's tab. */
  readonly mood: Headline['mood'];
  readonly body: unknown;
}

/** The part of the page between the header and the footer. */
interface Content {
  readonly name?: string;
  readonly store?: StoreState;
  /** The headline for the last data that the server has sent, even if that data is outdated. */
  readonly headline: Headline;
  readonly draw: (headline: TemplateResult) => unknown;
  readonly footer?: unknown;
}

/**
 * Data that is older than this is marked as outdated. The page polls every two seconds, but a request times out only after eight, and old
 * data must not look current meanwhile.
 */
const MAX_DATA_AGE_MS = 5_000;

const LOADING: Content = {
  headline: { mood: 'calm', answer: 'Looking…', rest: '' },
  draw: (headline) => headline,
};

/** The whole page, drawn from its state and nothing else. */
export function viewOf(state: PageState, actions: Actions): PageView {
  const { route, notice } = state;
  const { name, store, headline, draw, footer } = route.lock
    ? lockContent(state, actions)
    : overviewContent(state);
  const fault = faultOf(state, store) ?? outdatedOf(state, headline);
  const { mood, answer, rest } = headline;
  const place = route.lock
    ? html`<span class="slash">/</span><span class="place">${route.lock.key}</span>`
    : html`<span class="place second">${name}</span>`;
  const body = html`
    <header>
      <a class="home" href="#" aria-label="All locks">${logo(mood)}<b>Locks</b></a
      >${place}
      <search>
        <input
          type="search"
          placeholder="Key, method, server or trace id"
          aria-label="Find a lock by key, method, server or trace id"
          aria-keyshortcuts="/"
          .value=${route.search}
          @input=${(event: InputEvent) => actions.search((event.target as HTMLInputElement).value)}
        /><kbd aria-hidden="true">/</kbd>
      </search>
      ${clockButton(state, actions, fault !== undefined)}
    </header>
    <main class=${fault === undefined ? '' : 'old'}>
      ${HATCHING}${draw(headlineView(fault ?? headline))}
      <footer>${footer}</footer>
    </main>
    <p class="notice" role="status">${notice}</p>
    ${releaseDialog(state, actions)}
  `;
  return { title: fault?.answer ?? `${answer} ${rest}`.trim(), mood, body };
}

function overviewContent({ overview, lockRows, overviewAt = 0 }: PageState): Content {
  if (overview === undefined) return LOADING;
  const { age, held = [], jobs, processes, limitation } = overview;
  fitAxis(oldestOf(age, [...lockRows, ...held]));
  const hasElsewhere = jobs.some(({ elsewhere = [] }) => elsewhere.length > 0);
  return {
    name: overview.name,
    store: overview.store,
    headline: headlineOf(overview),
    draw: (headline) => [
      headline,
      isUnused(overview)
        ? html`<p class="second">A lock appears here as soon as a method takes it.</p>`
        : [
            overviewCard(filterBySearch(overview), lockRows, overviewAt),
            overview.found ? HISTORY_LIMIT : nothing,
            legend(hasElsewhere),
          ],
    ],
    footer: [
      processes === 1 && limitation ? nothing : html`<span>${count(processes, 'server')} connected</span>`,
      storeStatus(overview),
    ],
  };
}

function lockContent(state: PageState, actions: Actions): Content {
  const { route, lock, releasedCall } = state;
  if (lock === undefined) return LOADING;
  if (lock === 'gone') {
    const key = route.lock?.key ?? '';
    return {
      headline:
        releasedCall === undefined
          ? { mood: 'calm', answer: `${key} is free.`, rest: 'The history has no call for it.' }
          : formerHolderHeadline(key, releasedCall),
      draw: (headline) => [headline, HISTORY_LIMIT],
    };
  }
  fitAxis(oldestOf(lock.age, [lock.lane]));
  return {
    store: lock.store,
    headline: lockHeadline(lock),
    draw: (headline) => [
      lockIntroduction(lock, headline, actions, state),
      isIdleJob(lock) ? nothing : [lockCard(lock), legend(false)],
    ],
    footer: storeStatus(lock),
  };
}

/**
 * How many milliseconds back the time axis must reach: to the start of the servers' history, or further if a current holder has had its
 * lock for longer.
 */
function oldestOf(age: number | undefined, lockRows: readonly LockRow[]): number {
  return Math.max(age ?? Infinity, ...lockRows.flatMap(({ holders }) => holders.map(({ held = 0 }) => held)));
}

/** Keeps only the key templates and jobs that match the search. The headline is still built from the whole overview. */
function filterBySearch(overview: Overview): Overview {
  const { templates, jobs, foundRows } = overview;
  if (foundRows === undefined) return overview;
  const matches = ({ template }: { readonly template: string }): boolean => foundRows.includes(template);
  return { ...overview, templates: templates.filter(matches), jobs: jobs.filter(matches) };
}

/** The headline that says why the page can't get new data. Undefined if there is no such problem. */
function faultOf(state: PageState, store: StoreState | undefined): Headline | undefined {
  const { fault, refusal = '' } = state;
  if (fault === 'refused') return { mood: 'waiting', answer: "This address can't be shown.", rest: refusal };
  if (fault === 'signed out')
    return { mood: 'waiting', answer: 'You are not signed in any more.', rest: 'Load the page again.' };
  const silent = fault === 'no answer' ? 'The server' : store?.isAvailable === false ? store.name : undefined;
  if (silent === undefined) return undefined;
  return { mood: 'waiting', answer: `${silent} does not answer.`, rest: ageText(state) };
}

/**
 * The headline while the page's data is outdated. A problem from the old data is still shown, with its age. "Nothing is stuck" is replaced,
 * because it may no longer be true.
 */
function outdatedOf(state: PageState, { mood, answer }: Headline): Headline | undefined {
  const { hasNavigated = false, isPaused, isReleasing, now } = state;
  const drawnAt = receivedAtOf(state);
  // Don't warn of outdated data while the visitor has paused the page. The page's clock then shows the time of the data.
  if (drawnAt === 0 || isPaused || isReleasing) return undefined;
  if (!hasNavigated && now - drawnAt <= MAX_DATA_AGE_MS) return undefined;
  const rest = ageText(state);
  if (mood === 'calm') return { mood: 'waiting', answer: 'Waiting for the server.', rest };
  return { mood, answer: answer.endsWith('.') ? answer : `${answer}.`, rest };
}

function ageText(state: PageState): string {
  const drawnAt = receivedAtOf(state);
  return drawnAt === 0 ? '' : `Last updated at ${clock(drawnAt)}, ${ago(state.now - drawnAt)}.`;
}

function headlineView({ mood, answer, rest }: Headline): TemplateResult {
  // Only `answer` is an ARIA live region, so that a screen reader doesn't announce each change of the numbers after it.
  return html`<h1 class=${mood} tabindex="-1"><span aria-live="polite">${answer}</span> ${rest}</h1>`;
}

function clockButton(state: PageState, { pause }: Actions, isOld: boolean): TemplateResult {
  const { isPaused, isReleasing, now } = state;
  const drawnAt = receivedAtOf(state) || now;
  const isStill = isPaused || isReleasing;
  const dot = isOld ? 'away' : isStill ? 'still' : 'live';
  const age =
    isPaused && now - drawnAt >= 1_000 ? html`<span class="second">${ago(now - drawnAt)}</span>` : nothing;
  return html`<button
    class="clock"
    aria-keyshortcuts="Space"
    aria-pressed=${isPaused}
    aria-label=${isPaused ? 'Go on' : 'Pause'}
    title=${isPaused ? 'Go on (Space)' : 'Pause (Space)'}
    @click=${pause}
  >
    <i class=${dot}></i><time>${clock(isStill ? drawnAt : now)}</time>${age}
    <svg width="14" height="10" aria-hidden="true">
      ${isStill ? svg`<path d="M2 0l9 5l-9 5z"></path>` : svg`<path d="M0 0h3v10h-3zM11 0h3v10h-3z"></path>`}
    </svg>
  </button>`;
}

/** The logo, which shows a holder's bar, the vertical line for "now", and a waiter. */
function logo(mood: Headline['mood']): TemplateResult {
  return html`<svg width="23" height="18" aria-hidden="true">
    <rect class=${mood === 'stuck' ? 'stuck' : 'hold'} y="5" width="11" height="8" rx="2"></rect>
    <path class="ink" d="M13 0h1.5v18h-1.5z"></path>
    <circle class="wait" cx="20" cy="9" r="3"></circle>
  </svg>`;
}

/** The footer's text about the state of the store, and about any locks that the page may not show. */
function storeStatus({ store, limitation }: Pick<Overview, 'store' | 'limitation'>): TemplateResult {
  const { name, isAvailable, latency, failures, failingFor = 0 } = store;
  const state = isAvailable
    ? latency && `${name} answers in ${Number(latency.toPrecision(2))} ms`
    : failures > 0 &&
      `${count(failures, 'call')} failed with LOCK_UNAVAILABLE on this server in the last ${duration(failingFor)}`;
  return html`${state ? html`<span>${state}</span>` : nothing}
  ${limitation ? html`<span>${limitation}</span>` : nothing}`;
}
