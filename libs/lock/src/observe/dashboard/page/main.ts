import { render } from 'lit-html';
import type { LockDetails, Overview, UnusedLock } from '../../watch/model/dashboard.types.js';
import { callText } from '../../watch/model/formatting.js';
import { drawKeepingFocus } from './keyboard-focus.js';
import {
  type Actions,
  idOf,
  keepRowOrder,
  lockAddress,
  type PageState,
  readRoute,
  searchAddress,
} from './state.js';
import { viewOf } from './page-layout.js';

/*
 * The entry point of the dashboard in the browser. It polls the server every two seconds, and redraws the page from the response:
 *
 *     main.ts                     polls, and reacts to keys and clicks
 *       state.ts                  what the page shows, and what a visitor can do
 *       keyboard-focus.ts         keeps the keyboard's focus when the page is drawn
 *       page-layout.ts            the whole page, drawn from its state
 *         overview.ts             all locks
 *         lock-details-view.ts    one lock
 *           job-views.ts          the last run of a job
 *           timeline-drawing.ts   the time axis, and the icons of holders and waiters
 *
 * The texts that the dashboard shares with the CLI are in `formatting.ts`.
 */

/** The delay between a response and the dashboard's next poll. */
const POLL_INTERVAL_MS = 2_000;
/** The delay before the next poll if the server did not respond. */
const RETRY_PAUSE_MS = 500;
/** The debounce time of the search field. Searches are debounced because each request makes the server query all other servers. */
const TYPING_PAUSE_MS = 250;
const REQUEST_TIMEOUT_MS = 8_000;
/** How long the result of an action is shown. */
const NOTICE_DURATION_MS = 10_000;
/** The HTTP statuses for a URL that is invalid or too long. */
const INVALID_URL_STATUSES: readonly number[] = [400, 414, 431];

let state: PageState = {
  route: readRoute(location.hash),
  lockRows: [],
  now: Date.now(),
  isPaused: false,
  isReleasing: false,
};
/** Aborts the request that is in progress, if there is one. */
let pendingRequest: AbortController | undefined;
let timer = 0;
/** The search from which the visitor has opened the current lock. Escape returns to that search. */
let lastSearch = state.route.search;

function update(change: Partial<PageState>): void {
  const shown = typeof state.lock === 'object' ? state.lock.lane : undefined;
  const now = Date.now();
  state = { ...state, ...('notice' in change && { noticeUntil: now + NOTICE_DURATION_MS }), ...change, now };
  if (now > (state.noticeUntil ?? 0)) state = { ...state, notice: undefined };
  const left = shown && state.route.lock === undefined ? lockAddress(shown.key, shown.strategy) : undefined;
  const { title, mood, body } = viewOf(state, actions);
  // A hidden or paused page doesn't poll, so its title must not go on saying that nothing is stuck.
  document.title = document.hidden || state.isPaused ? 'Locks (paused)' : title;
  showIcon(mood);
  drawKeepingFocus(() => render(body, document.body), left);
  const dialog = document.querySelector('dialog');
  if (dialog !== null && !dialog.open) dialog.showModal();
}

/** Sets the tab's icon, which looks like the logo. The holder's bar turns red when a lock is stuck. */
function showIcon(mood: string): void {
  let icon = document.querySelector<HTMLLinkElement>('link[rel=icon]');
  if (icon === null) {
    icon = document.createElement('link');
    icon.rel = 'icon';
    document.head.append(icon);
  }
  icon.href = `data:image/svg+xml,${encodeURIComponent(
    `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16"><path fill="${mood === 'stuck' ? '#cf3a34' : '#2f7a93'}" ` +
      'd="M0 4h8v8H0z"/><path fill="#8795a0" d="M9 0h1.5v16H9z"/><circle fill="#c47d12" cx="13.5" cy="8" r="2.5"/></svg>',
  )}`;
}

/**
 * Requests the data for the view that is open (the overview, a search or one lock), and schedules the next poll. Does nothing while the
 * page is hidden or paused.
 *
 * @param onResponse - runs when the response has been rendered, unless a later request has replaced this one
 */
async function poll(onResponse?: () => void): Promise<void> {
  clearTimeout(timer);
  pendingRequest?.abort();
  if (document.hidden || isStill()) return;
  const request = new AbortController();
  pendingRequest = request;
  const change = await fetchState(state.route, request.signal);
  if (request.signal.aborted || isStill()) return;
  update({ ...change, hasNavigated: false });
  onResponse?.();
  // Stop polling. After each 401 the browser would ask for the password again, and an invalid URL stays invalid.
  if (state.fault === 'signed out' || state.fault === 'refused') return;
  timer = window.setTimeout(() => void poll(), state.fault === undefined ? POLL_INTERVAL_MS : RETRY_PAUSE_MS);
}

function isStill(): boolean {
  return state.isPaused || state.isReleasing;
}

async function fetchState(
  { lock, search }: PageState['route'],
  signal: AbortSignal,
): Promise<Partial<PageState>> {
  const wanted = new URLSearchParams(lock ?? { search });
  try {
    const response = await fetch(
      addressOf(`${lock === undefined ? 'overview' : 'lock'}?${wanted.toString()}`),
      {
        signal: AbortSignal.any([signal, AbortSignal.timeout(REQUEST_TIMEOUT_MS)]),
        redirect: 'manual',
      },
    );
    // A redirect means that an authenticating proxy is sending the visitor to its login page.
    const isRedirected = response.type === 'opaqueredirect';
    if (isRedirected || response.status === 401 || response.status === 403) return { fault: 'signed out' };
    if (INVALID_URL_STATUSES.includes(response.status))
      return { fault: 'refused', refusal: await reasonOf(response) };
    if (!response.ok) return { fault: 'no answer' };
    return lock === undefined
      ? withOverview((await response.json()) as Overview)
      : withLock((await response.json()) as LockDetails | UnusedLock);
  } catch {
    return { fault: 'no answer' };
  }
}

function withOverview(overview: Overview): Partial<PageState> {
  // While the store does not respond, keep showing the last complete overview.
  if (!overview.store.isAvailable && state.overview !== undefined) {
    return { overview: { ...state.overview, store: overview.store }, fault: undefined };
  }
  const lockRows = overview.found ?? overview.troubled;
  const { rows, rowOrder } = keepRowOrder(lockRows, idOf, state.rowOrder, Date.now());
  return { overview, lockRows: rows, rowOrder, fault: undefined, overviewAt: Date.now() };
}

function withLock(lock: LockDetails | UnusedLock): Partial<PageState> {
  if ('isUnused' in lock) return { lock: 'gone', fault: undefined, lockAt: Date.now() };
  if (!lock.store.isAvailable && state.lock !== undefined && state.lock !== 'gone') {
    return { lock: { ...state.lock, store: lock.store }, fault: undefined };
  }
  const releasedCall = lock.lane.lostBy === undefined ? state.releasedCall : undefined;
  const formerHolder = lock.lane.formerHolder ?? (lock.lane.holders.length === 0 ? releasedCall : undefined);
  return {
    lock: { ...lock, lane: { ...lock.lane, formerHolder } },
    releasedCall,
    fault: undefined,
    lockAt: Date.now(),
  };
}

/** Reads the reason from an error response. A proxy or an exception filter may have sent a body in any format. */
async function reasonOf(response: Response): Promise<string> {
  const body = (await response.json().catch(() => null)) as { readonly message?: unknown } | null;
  return typeof body?.message === 'string' ? body.message : `The server answers with ${response.status}.`;
}

/** Resolves a URL relative to this script, so that the page works below any prefix. */
function addressOf(relative: string): URL {
  return new URL(relative, import.meta.url);
}

const actions: Actions = {
  pause: () => {
    update({ isPaused: !state.isPaused });
    void poll();
  },
  search: (text) => {
    // Replace the URL, because otherwise each keystroke would add an entry to the browser's history.
    history.replaceState(null, '', text === '' ? '#' : searchAddress(text));
    applyRoute(TYPING_PAUSE_MS);
  },
  copy: (text) => void copy(text),
  askRelease: () => update({ isReleasing: true }),
  cancelRelease: () => {
    update({ isReleasing: false });
    void poll();
  },
  release: () => void release(),
};

async function copy(text: string): Promise<void> {
  try {
    await navigator.clipboard.writeText(text);
    update({ notice: 'Copied.' });
  } catch {
    // Over plain HTTP there is no clipboard, so the visitor copies the text from the page.
    update({ notice: text, noticeUntil: Date.now() + 6 * NOTICE_DURATION_MS });
  }
}

const OUTCOMES: Readonly<Record<string, string>> = {
  changed: 'Not released: another call holds it by now.',
  unknown:
    'Not released: another server holds it, and has not reported that yet. Try again in a few seconds.',
  free: 'It was free already.',
  unavailable: "The store or the holder's server did not answer. Check whether the lock was released.",
};

async function release(): Promise<void> {
  if (state.lock === undefined || state.lock === 'gone') return;
  const { key, strategy, holders } = state.lock.lane;
  const [holder] = holders;
  if (holder === undefined) return;
  // Hide the release button, because a second click could release the next holder. Also resume a paused page, so that the result is
  // visible.
  update({ notice: 'Releasing …', isReleasing: false, isPaused: false, releasedToken: holder.token });
  const { route } = state;
  let isGone = false;
  let releasedCall: PageState['releasedCall'];
  let notice = 'The server did not answer. Check whether the lock was released.';
  try {
    const response = await fetch(addressOf('release'), {
      method: 'POST',
      headers: { 'content-type': 'application/json' },
      // The fencing token limits the release to the holder that the page showed. If another call has the lock by now, that call keeps it.
      body: JSON.stringify({ key, strategy, token: holder.token }),
      signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
    });
    const { outcome = '', message } = (await response.json()) as {
      readonly outcome?: string;
      readonly message?: string;
    };
    isGone = ['released', 'changed', 'free'].includes(outcome);
    if (outcome === 'released') {
      notice = `Released the lock of ${callText(holder)}.`;
      releasedCall = holder;
    } else if (response.status < 500) {
      // A status from 500 on, such as a proxy's timeout, may have come after the release.
      notice = OUTCOMES[outcome] ?? `Not released: ${message ?? response.status}`;
    }
  } catch {
    // The default `notice` already says that the server did not respond.
  }
  // The visitor may have opened another lock meanwhile.
  if (state.route !== route) releasedCall = undefined;
  update(isGone ? { notice, releasedCall } : { notice, releasedToken: undefined });
  void poll();
}

/**
 * Switches the page to the view that the URL's hash names.
 *
 * @param delay - milliseconds until the new data is requested
 */
function applyRoute(delay = 0): void {
  const route = readRoute(location.hash);
  if (route.lock === undefined) lastSearch = route.search;
  const isSameLock = JSON.stringify(route.lock) === JSON.stringify(state.route.lock);
  update({
    route,
    notice: undefined,
    isPaused: false,
    isReleasing: false,
    releasedToken: undefined,
    releasedCall: undefined,
    rowOrder: undefined,
    fault: state.fault === 'refused' ? undefined : state.fault,
    ...(isSameLock ? {} : { lock: undefined, lockAt: undefined, hasNavigated: true }),
  });
  pendingRequest?.abort();
  clearTimeout(timer);
  timer = window.setTimeout(() => void poll(), delay);
}

function onKeyDown(event: KeyboardEvent): void {
  const { key, target } = event;
  if (event.ctrlKey || event.metaKey || event.altKey || !(target instanceof Element)) return;
  // While a dialog is open, it handles the keys. Check the DOM, because `isReleasing` stays true for a moment after the dialog has closed.
  if (document.querySelector('dialog[open]') !== null) return;
  const search = document.querySelector<HTMLInputElement>('input[type=search]');
  if (key === 'Escape') {
    search?.blur();
    location.hash = state.route.lock === undefined || lastSearch === '' ? '' : searchAddress(lastSearch);
    return;
  }
  if (key === 'Enter' && target === search && !event.isComposing && state.route.search.trim() !== '') {
    // The rows on the page may still be the matches of an earlier search text, so reload them before opening the first one.
    update({ isPaused: false, rowOrder: undefined });
    void poll(openFirstMatch);
  }
  // Ignore shortcuts in the search field, where keys are text, and ignore the space bar on a link or button, where it is a press.
  if (target === search || (key === ' ' && target.matches('a, button'))) return;
  if (key === '/') search?.focus();
  else if (key === 'j') moveFocus(1);
  else if (key === 'k') moveFocus(-1);
  else if (key === ' ') actions.pause();
  else return;
  event.preventDefault();
}

function openFirstMatch(): void {
  if (state.fault !== undefined || state.overview?.store.isAvailable !== true) return;
  const link = document.querySelector<HTMLAnchorElement>('.card a');
  link?.focus();
  link?.click();
}

/** Moves the focus to the next lock (`step` 1) or the previous lock (`step` -1). */
function moveFocus(step: number): void {
  const locks = [...document.querySelectorAll<HTMLAnchorElement>('.card a')];
  const place = locks.findIndex((lock) => lock === document.activeElement);
  locks[Math.min(Math.max(place + step, 0), locks.length - 1)]?.focus();
}

addEventListener('hashchange', () => applyRoute());
addEventListener('keydown', onKeyDown);
document.addEventListener('visibilitychange', () => {
  update({});
  void poll();
});
// Redraw every second, to update the clock and the age of outdated data.
setInterval(() => {
  if (!document.hidden) update({});
}, 1_000);
update({});
void poll();
