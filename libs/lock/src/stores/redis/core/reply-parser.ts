/** Parses the compact replies and messages of the Lua scripts. The header of each script describes its format. */

/** The state of one lock, as Redis reports it in a reply of sync.lua or in a Pub/Sub message. Times are milliseconds of Redis' clock. */
export interface LockReport {
  readonly now: number;
  /**
   * When the lock's earliest lease expires. If the lock has no holder but is blocked, as by `holdAtLeast`, it is when that block ends. It
   * is in the past if the lock is free.
   */
  readonly ends: number;
  /**
   * Whether the Lua script stopped before it had worked through the waiting queue, so as not to block Redis. It then has to be run again.
   */
  readonly hasMore: boolean;
  /** Whether Redis lost data, and grants the lock to no call for a while, so that the previous holder can restore it. */
  readonly isGracePeriod: boolean;
  /** The leases that this process has on the lock. There can be several if the lock allows several holders. */
  readonly grants: readonly ReportedGrant[];
  /** A process that has the lock, if this one does not. */
  readonly holder: string | undefined;
  /**
   * The position that Redis has given each of this process's entries in the waiting queue, by the entry's id. A lower number gets the lock
   * earlier.
   */
  readonly tickets: ReadonlyMap<number, string>;
  /**
   * Set if the command tried to release leases that had already vanished from Redis.
   * - `tokens`: the fencing tokens of those leases.
   * - `counter`: the last fencing token that Redis knew before the command. If it is lower than one of `tokens`, somebody has deleted the
   *   lock's Redis key.
   */
  readonly missed: { readonly counter: string; readonly tokens: readonly string[] } | undefined;
}

export interface ReportedGrant {
  /** When the lease expires, by Redis' clock. */
  readonly ends: number;
  /**
   * The fencing token, as 16 digits. Redis can grant a lock for several calls of this process, which hold it one after another. This is
   * then the token of the first call.
   */
  readonly token: string;
  /** The entries of Redis' waiting queue for which the lock was granted, as the unparsed text from the Lua script. */
  readonly text: string;
  readonly entryIds: readonly number[];
  /**
   * For how many calls of this process Redis has granted the lock at once. They hold it one after another, each with its own fencing token.
   */
  readonly count: number;
}

/** The first character of a Lua script's reply or Pub/Sub message, which tells its kind. The header of each script describes the rest. */
export const Code = {
  GRANTED: 'G',
  /** A renewal came too late: another process may have the lock. */
  LOST: 'X',
  /** The lock was released, and no call waits for it. */
  RELEASED: 'R',
  /** A forced release found the lock free. */
  FREE: 'N',
  /**
   * The reply to a forced release that Redis can't carry out by itself. Redis has granted the lock to a batch of calls of one process,
   * which hold it one after another. Only that process knows whether the call with the given fencing token has the lock now, so the process
   * must be asked.
   */
  BATCH: 'B',
  /** A Pub/Sub message that tells the holder that its lock was released by force. */
  FORCED: 'L',
} as const;

const NO_TICKETS: ReadonlyMap<number, string> = new Map();

/**
 * Parses a reply of sync.lua, or a Pub/Sub message that grants a lock. It runs for every lock that is taken, so it uses `indexOf`, which
 * takes half as long as `split` and `map`.
 */
export function readReport(whole: string): LockReport {
  const bar = whole.indexOf('|', whole.lastIndexOf(';'));
  const text = bar === -1 ? whole : whole.slice(0, bar);
  const isGranted = text.startsWith(Code.GRANTED);
  const grants: ReportedGrant[] = [];
  // Finds the parts of the reply. If this process has the lock, the reply lists its leases, each followed by a semicolon. Otherwise it has
  // the holder's process id, followed by a semicolon. The queue positions (`tickets`) come after the last semicolon.
  let end = text.indexOf(';');
  let tickets = end + 1;
  if (isGranted) {
    for (let start = 15; end !== -1; end = text.indexOf(';', start)) {
      grants.push(readGrant(text, start, end));
      start = tickets = end + 1;
    }
  }
  const { now, ends } = readTimes(text);
  const isOtherFirst = text[tickets] === '<';
  if (isOtherFirst) tickets += 14;
  return {
    now,
    ends: isOtherFirst ? Number(text.slice(tickets - 13, tickets)) : ends,
    hasMore: text[1] === '+',
    isGracePeriod: text[1] === '!',
    grants,
    // Dots or exclamation marks in place of a process id mean that the lock has no holder: see state.lua.
    holder: isGranted || /[.!]/.test(text.charAt(28)) ? undefined : text.slice(28, end),
    tickets: tickets === text.length ? NO_TICKETS : readTickets(text.slice(tickets)),
    missed: bar === -1 ? undefined : readMissed(whole.slice(bar + 1)),
  };
}

/**
 * Parses one granted lease in a script's reply: its end time (13 digits), its fencing token (16 digits), and the entries of the waiting
 * queue that it is for.
 */
function readGrant(report: string, start: number, end: number): ReportedGrant {
  const text = report.slice(start + 29, end);
  const entryIds: number[] = [];
  let count = 0;
  let entry = 0;
  do {
    const afterId = text.indexOf(':', entry);
    const afterCount = text.indexOf(':', afterId + 1);
    entryIds.push(Number(text.slice(entry, afterId)));
    count += Number(text.slice(afterId + 1, afterCount));
    entry = text.indexOf(',', afterCount) + 1;
  } while (entry > 0);
  return {
    ends: Number(report.slice(start, start + 13)),
    token: report.slice(start + 13, start + 29),
    text,
    entryIds,
    count,
  };
}

/** Reads Redis' current time and the end of the lease from a reply of sync.lua or extend.lua. */
export function readTimes(text: string): { readonly now: number; readonly ends: number } {
  return { now: Number(text.slice(2, 15)), ends: Number(text.slice(15, 28)) };
}

/** Pads a fencing token or a time in microseconds to 16 digits, because the Lua scripts compare these numbers as text. */
export function sixteenDigits(value: number): string {
  return String(value).padStart(16, '0');
}

function readMissed(text: string): LockReport['missed'] {
  const [counter = '', ...tokens] = text.split(',').map((item) => item.slice(0, 16));
  return { counter, tokens };
}

function readTickets(text: string): ReadonlyMap<number, string> {
  return new Map(
    text.split(',').map((item) => {
      const [id, ticket = ''] = item.split(':');
      return [Number(id), ticket];
    }),
  );
}
