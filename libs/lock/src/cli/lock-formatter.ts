/** Formats locks for the terminal: the table of `list`, the details of `inspect`, and the output of `--json`. */
import type { ListedHolder, ListedLock, LockList } from '../contracts/lock-list.js';
import type { LockHolder, LockState } from '../contracts/lock-strategy.js';
import { MIN_STUCK_MS } from '../observe/watch/model/trouble-ranking.js';
import {
  callText,
  duration,
  limitText,
  rate as pace,
  troubleHeadlineOf,
  UNCHECKED_HEADLINE,
} from '../observe/watch/model/formatting.js';

/** The maximum number of holders, and of waiters, that the command `inspect` prints. With `--json`, it prints all of them. */
const MAX_LINES = 20;
const HEAD = ['  LOCK', 'HOLDER', 'HELD', 'WAITING', 'LONGEST'] as const;
const NUMBERS = HEAD.indexOf('WAITING');
/**
 * A hint that the command `list` prints under its table. In a leader election, one server holds a lock permanently while the other servers
 * wait for it. That looks like a stuck lock. The CLI can't tell the two apart, because the table of `sqlLock()` doesn't record which
 * holders are leaders.
 */
const LEADERS_LOOK_STUCK =
  'The lock of a leader election also looks stuck here, if another server waits to lead. The dashboard can tell the difference.';

/**
 * Formats the output of the command `list`: the locks that have waiters or have been held for long, the worst first. With `all`, the other
 * locks are printed too.
 */
export function formatLockList(
  { locks, more, processes, limitation }: LockList,
  all: boolean,
  {
    queriesProcesses = true,
    isSearch = false,
    isPartial = false,
    factory,
  }: {
    readonly queriesProcesses?: boolean;
    readonly isSearch?: boolean;
    readonly isPartial?: boolean;
    readonly factory?: string;
  } = {},
): string {
  if (queriesProcesses && processes === 0)
    return formatLines([
      `No process answers. Check that one runs, and check --prefix and --redis. ${scopeOf(factory)}`,
    ]);
  const listed = all ? locks : locks.filter(isNotable);
  const unlisted = locks.length - listed.length + more;
  // The last line counts the locks that are not printed. It may call them locks "without waiters" only if that is known. The store lists
  // locks with waiters first, so it is known once the filter above has dropped a lock without waiters. It is never known if the store's
  // list is incomplete (`isPartial`).
  const kind = listed.length < locks.length && !isPartial ? ' without waiters' : '';
  const rows = listed.length === 0 ? [] : [HEAD, ...listed.map(cellsOf)];
  const widths = HEAD.map((_, column) => Math.max(...rows.map((cells) => cells[column]?.length ?? 0)));
  const none = isSearch ? 'No lock in use matches.' : 'No lock is held.';
  const calm = isPartial ? UNCHECKED_HEADLINE : locks.length === 0 ? none : 'Nothing is stuck.';
  const scope = locks.length === 0 || limitation !== undefined ? scopeOf(factory) : '';
  // The sentence about which strategies the list covers goes on a last line of its own, because users' scripts may compare the whole first
  // line with "Nothing is stuck."
  const last = limitation ?? (scope === '' ? scopeOf(factory) : '');
  const { answer, rest } = troubleHeadlineOf(locks) ?? { answer: calm, rest: scope };
  return formatLines([
    `${answer} ${rest}`,
    ...rows.map((cells) =>
      cells
        .map((cell, column) => cell[column === NUMBERS ? 'padStart' : 'padEnd'](widths[column] ?? 0))
        .join('   '),
    ),
    ...(unlisted === 0 ? [] : [`  and ${unlisted} more${kind}${all ? '' : ': --all'}`]),
    ...(!queriesProcesses && locks[0]?.trouble === 'stuck' && locks[0].holders[0]?.label === undefined
      ? [LEADERS_LOOK_STUCK]
      : []),
    ...(last === '' ? [] : [last]),
  ]);
}

/**
 * Returns a sentence that names the strategies whose locks the CLI can see in this store. It is printed with each list and each free key,
 * because another strategy may hold a lock that looks free here.
 */
function scopeOf(factory: string | undefined): string {
  if (factory === undefined) return '';
  const others = factory.includes('typeormLock()') ? '' : 'typeormLock() or ';
  return `That covers only ${factory}: the CLI can't see the locks of ${others}other strategies here.`;
}

/**
 * Whether the command `list` shows this lock even without `--all`. It does if the lock has waiters or a problem, or has been held for long.
 * The last case reveals a hung scheduled job. Such a job has no waiters, because the other servers skip it instead of waiting.
 */
function isNotable({ waiting, trouble, holders }: ListedLock): boolean {
  return waiting > 0 || trouble !== undefined || holders.some(({ held = 0 }) => held > MIN_STUCK_MS);
}

function cellsOf({ key, trouble, holders, waiting, waiters, rate }: ListedLock): readonly string[] {
  const [holder] = holders;
  const moving = trouble === 'crowded' && rate >= 1 ? `, ${pace(rate)}` : '';
  const prefix =
    trouble === 'stuck' || trouble === 'lost' ? '! ' : trouble === 'stuck behind' ? '  └ ' : '  ';
  const more = holders.length > 1 ? ` and ${holders.length - 1} more` : '';
  const held = holder?.held;
  const longest = Math.max(0, ...waiters.map(({ waited }) => waited));
  return [
    `${prefix}${key}`,
    `${holderText(holder) || (moving && 'crowded')}${more}${moving}`,
    held === undefined ? '' : duration(held),
    waiting === 0 ? '' : String(waiting),
    longest === 0 ? '' : duration(longest),
  ];
}

function holderText(holder: ListedHolder | undefined): string {
  if (holder === undefined) return '';
  // Points out a holder whose process doesn't respond. That process was killed, is paused, or has lost its network.
  const silence = holder.process.answers ? '' : ', which does not answer';
  return `${callText(holder)}${silence}`;
}

/** Formats the output of the command `inspect`: the holders and waiters of one lock, as the store knows them. */
export function formatInspection({ key, held, holders, waiters }: LockState, factory?: string): string {
  const free = factory === undefined ? 'free' : `free. ${scopeOf(factory)}`;
  return formatLines([
    `${key} is ${held ? 'held' : free}`,
    ...(holders.length > 1 ? numbered('holders', holders.map(summaryOf)) : holders.flatMap(detailsOf)),
    ...numbered('queue', waiters),
  ]);
}

function detailsOf({ name, since, heldFor, token, remaining, ...options }: LockHolder): readonly string[] {
  const age = heldFor === undefined ? '' : ` (${duration(heldFor)} ago)`;
  const limit = limitText(options);
  return [
    `  holder   ${name}`,
    since === undefined ? '' : `  since    ${since.toISOString()}${age}`,
    token === undefined ? '' : `  token    ${token}`,
    remaining === undefined ? '' : `  lease    ends in ${duration(remaining)} unless it is renewed`,
    limit === '' ? '' : `  limit    ${limit}`,
  ].filter((line) => line !== '');
}

/** Describes a holder in a single line. The command `inspect` uses this short form if a lock has several holders. */
function summaryOf({ name, heldFor, token, remaining, ...options }: LockHolder): string {
  const limit = limitText(options);
  return [
    name,
    heldFor === undefined ? '' : `for ${duration(heldFor)}`,
    token === undefined ? '' : `token ${token}`,
    remaining === undefined ? '' : `lease ends in ${duration(remaining)}`,
    limit === '' ? '' : `limit: ${limit}`,
  ]
    .filter((detail) => detail !== '')
    .join(', ');
}

function numbered(title: string, entries: readonly string[]): readonly string[] {
  const unlisted = entries.length - MAX_LINES;
  return [
    `  ${title.padEnd(8)} ${entries.length === 0 ? 'empty' : entries.length}`,
    ...entries.slice(0, MAX_LINES).map((entry, place) => `    ${place + 1}. ${entry}`),
    ...(unlisted > 0 ? [`    and ${unlisted} more`] : []),
  ];
}

/**
 * Matches the control characters that are replaced before printing. A lock key can contain user input, and a terminal would execute an
 * escape sequence in it.
 */
const CONTROLS = /[\p{Cc}\p{Bidi_Control}]/gu;

export function formatLines(lines: readonly string[]): string {
  return lines.map((line) => `${line.replace(CONTROLS, '?').trimEnd()}\n`).join('');
}

/**
 * Formats a value as one line of JSON that is safe to print in a terminal. `JSON.stringify` escapes only the ASCII control characters, so
 * the Unicode ones are escaped here.
 */
export function formatJson(value: unknown): string {
  const escaped = (control: string): string => `\\u${control.charCodeAt(0).toString(16).padStart(4, '0')}`;
  return `${JSON.stringify(value).replace(CONTROLS, escaped)}\n`;
}
