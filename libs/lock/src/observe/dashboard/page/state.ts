/** The state of the dashboard's page in the browser, the actions of a visitor, and the parsing of the URL's hash. */
import type { ListedHolder } from '../../../contracts/lock-list.js';
import type { LockRow, LockDetails, Overview } from '../../watch/model/dashboard.types.js';

/** Which view the page shows: the overview, a search or one lock. It is parsed from the hash of the page's URL. */
export interface Route {
  /** Set if the page shows a single lock. An address that was typed by hand may name no strategy, and the server then searches all. */
  readonly lock?: { readonly key: string; readonly strategy?: string };
  readonly search: string;
}

/** Everything that the page shows is rendered from this state. Its times are by the browser's clock. */
export interface PageState {
  readonly route: Route;
  readonly overview?: Overview;
  /** The locks in trouble, or the locks that match the search, in the order in which they are shown. */
  readonly lockRows: readonly LockRow[];
  /** The details of the opened lock. It is 'gone' if the lock is free and the history has no call for it. */
  readonly lock?: LockDetails | 'gone';
  /** When `overview` and `lock` were received. */
  readonly overviewAt?: number;
  readonly lockAt?: number;
  /** Whether the visitor has opened or left a lock's page since the last response. */
  readonly hasNavigated?: boolean;
  readonly now: number;
  readonly isPaused: boolean;
  /** Why the page can't get newer data. */
  readonly fault?: 'no answer' | 'signed out' | 'refused';
  /** If `fault` is 'refused': the server's reason for rejecting the request. */
  readonly refusal?: string;
  readonly rowOrder?: RowOrder;
  /** The result of the visitor's last action. */
  readonly notice?: string;
  /** When `notice` disappears. */
  readonly noticeUntil?: number;
  /** Whether the dialog that confirms a release is open. */
  readonly isReleasing: boolean;
  /**
   * Identifies the call whose lock the visitor has just released by force. The value is that call's fencing token, a number that differs
   * for each holder of a lock. The page uses it to hide the release button while the data still shows that call.
   */
  readonly releasedToken?: number;
  /**
   * The call whose lock the visitor has just released, until a server says what has become of that call. A server that can't be queried
   * reports no young call, so only this page knows that the call may still be running.
   */
  readonly releasedCall?: ListedHolder;
}

/** What a visitor can do. */
export interface Actions {
  readonly pause: () => void;
  readonly search: (text: string) => void;
  readonly copy: (text: string) => void;
  readonly askRelease: () => void;
  readonly cancelRelease: () => void;
  readonly release: () => void;
}

/** When the data that the page currently shows was received. 0 while there is no data. */
export function receivedAtOf({ route, overviewAt = 0, lockAt = 0 }: PageState): number {
  return route.lock === undefined ? overviewAt : lockAt;
}

export function readRoute(hash: string): Route {
  const wanted = new URLSearchParams(hash.replace(/^#/, ''));
  const key = wanted.get('lock');
  const search = wanted.get('find') ?? '';
  const strategy = wanted.get('strategy');
  if (key === null) return { search };
  return { search, lock: strategy === null ? { key } : { key, strategy } };
}

/** A unique id for a lock's row. It includes the strategy, because two strategies can have the same key. */
export function idOf({ strategy, key }: LockRow): string {
  return `${strategy} ${key}`;
}

export function lockAddress(key: string, strategy: string): string {
  return `#${new URLSearchParams({ lock: key, strategy }).toString()}`;
}

export function searchAddress(search: string): string {
  return `#${new URLSearchParams({ find: search }).toString()}`;
}

/** For how long rows keep their order, so that a row doesn't move away while the visitor is about to click it. */
const MIN_ORDER_MS = 5_000;

export interface RowOrder {
  readonly keys: readonly string[];
  readonly since: number;
}

/** Returns the rows in an order that changes at most every five seconds. Until the next change, new rows are added at the end. */
export function keepRowOrder<Row>(
  rows: readonly Row[],
  keyOf: (row: Row) => string,
  rowOrder: RowOrder | undefined,
  now: number,
): { readonly rows: readonly Row[]; readonly rowOrder: RowOrder } {
  const wanted = rows.map(keyOf);
  const isSame = rowOrder?.keys.join('\n') === wanted.join('\n');
  if (rowOrder === undefined || isSame || now - rowOrder.since >= MIN_ORDER_MS) {
    return { rows, rowOrder: isSame && rowOrder !== undefined ? rowOrder : { keys: wanted, since: now } };
  }
  const rank = (row: Row): number => {
    const place = rowOrder.keys.indexOf(keyOf(row));
    return place === -1 ? rowOrder.keys.length : place;
  };
  const kept = [...rows].sort((a, b) => rank(a) - rank(b));
  return { rows: kept, rowOrder: { keys: kept.map(keyOf), since: rowOrder.since } };
}
