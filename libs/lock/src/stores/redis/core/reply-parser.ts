/** Parses the compact replies and messages of the Lua scripts. The header of each script describes its format. */

/** What Redis says about one lock: a reply to `sync`, or a message of an inbox. Times are of Redis' clock. */
export interface LockReport {
  readonly now: number;
  /** When the first grant expires, or the lock opens; in the past where the lock is free. */
  readonly ends: number;
  /** The script stopped at a limit, and has to be sent again. */
  readonly hasMore: boolean;
  /** No call gets the lock for a while, because Redis lost data. */
  readonly isGracePeriod: boolean;
  /** The grants by which this process has the lock. */
  readonly grants: readonly ReportedGrant[];
  /** A process that has the lock, if this one does not. */
  readonly holder: string | undefined;
  /** Tickets of entries, by their ids. */
  readonly tickets: ReadonlyMap<number, string>;
  /** The released grants that Redis did not have, and the lock's counter before the command. */
  readonly missed: { readonly counter: string; readonly tokens: readonly string[] } | undefined;
}

export interface ReportedGrant {
  /** When it expires, by Redis' clock. */
  readonly ends: number;
  /** 16 digits: the fencing token of the first call. */
  readonly token: string;
  /** The entries that it serves, as the scripts write them. */
  readonly text: string;
  readonly entryIds: readonly number[];
  /** How many calls it serves: each has a token of its own. */
  readonly count: number;
}

/** The first character of replies and messages: see the headers of the scripts. */
export const Code = {
  GRANTED: 'G',
  /** A renewal came too late: another process may have the lock. */
  LOST: 'X',
  /** Released, and the queue is empty. */
  RELEASED: 'R',
  /** A forced release found the lock free. */
  FREE: 'N',
  /** A forced release left a grant alone, because it serves several calls. */
  BATCH: 'B',
  /** A message: the lock was released by force. */
  FORCED: 'L',
} as const;

const NO_TICKETS: ReadonlyMap<number, string> = new Map();

/**
 * Reads a reply of `sync`, or a GRANTED message. Each free lock needs it, and with indexOf it takes half as long as with split
 * and map.
 */
export function readReport(whole: string): LockReport {
  const bar = whole.indexOf('|', whole.lastIndexOf(';'));
  const text = bar === -1 ? whole : whole.slice(0, bar);
  const isGranted = text.startsWith(Code.GRANTED);
  const grants: ReportedGrant[] = [];
  // A semicolon follows each grant, and the holder.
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
    // Points and exclamation marks mean that no process holds it: see state.lua.
    holder: isGranted || /[.!]/.test(text.charAt(28)) ? undefined : text.slice(28, end),
    tickets: tickets === text.length ? NO_TICKETS : readTickets(text.slice(tickets)),
    missed: bar === -1 ? undefined : readMissed(whole.slice(bar + 1)),
  };
}

/** Reads the end (13), the token (16) and the entries of a grant. */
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

/** The clock and the end of a lease, as `sync` and `extend` reply them. */
export function readTimes(text: string): { readonly now: number; readonly ends: number } {
  return { now: Number(text.slice(2, 15)), ends: Number(text.slice(15, 28)) };
}

/** A token as the scripts take it. */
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
