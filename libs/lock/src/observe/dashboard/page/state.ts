import type { LockLane, LockPicture, Overview } from '../../watch/model/dashboard.types.js';

/** What the part of the address behind its # asks for. */
export interface Route {
  /** One lock, opened. */
  readonly lock?: { readonly key: string; readonly strategy: string };
  readonly search: string;
}

/** What the page shows. Everything on it is drawn from this. */
export interface PageState {
  readonly route: Route;
  readonly overview?: Overview;
  /** Locks in trouble, or those that were found, in the order in which they are shown. */
  readonly lanes: readonly LockLane[];
  /** One lock; 'gone' when it is free and the history has no call for it. */
  readonly lock?: LockPicture | 'gone';
  /** When each of the two pictures came, by the browser's clock. */
  readonly overviewAt?: number;
  readonly lockAt?: number;
  /** Whether the visitor has opened or left a lock since the last answer. */
  readonly hasNavigated?: boolean;
  /** Now, by the same clock. */
  readonly now: number;
  readonly isPaused: boolean;
  /** Why there is no newer picture. */
  readonly fault?: 'no answer' | 'signed out' | 'refused';
  /** 'refused': what the server finds wrong with the address. */
  readonly refusal?: string;
  readonly places?: Places;
  /** The result of the visitor's last action. */
  readonly notice?: string;
  /** When that goes, by the browser's clock. */
  readonly noticeUntil?: number;
  /** Whether the dialog that confirms a release is open. */
  readonly isReleasing: boolean;
  /** The token of the holder that the visitor has released since they opened the lock. */
  readonly releasedToken?: number;
}

/** What a visitor can do. */
export interface Actions {
  readonly pause: () => void;
  readonly search: (text: string) => void;
  readonly copy: (text: string) => void;
  readonly askRelease: () => void;
  readonly keep: () => void;
  readonly release: () => void;
}

/** When the picture on the page came. 0 while there is none. */
export function timeOfPicture({ route, overviewAt = 0, lockAt = 0 }: PageState): number {
  return route.lock === undefined ? overviewAt : lockAt;
}

export function readRoute(hash: string): Route {
  const wanted = new URLSearchParams(hash.replace(/^#/, ''));
  const key = wanted.get('lock');
  const search = wanted.get('find') ?? '';
  return key === null ? { search } : { search, lock: { key, strategy: wanted.get('strategy') ?? 'default' } };
}

/** Unique, because two strategies can have the same key. */
export function idOf({ strategy, key }: LockLane): string {
  return `${strategy} ${key}`;
}

export function lockAddress(key: string, strategy = 'default'): string {
  const wanted = new URLSearchParams({ lock: key });
  if (strategy !== 'default') wanted.set('strategy', strategy);
  return `#${wanted.toString()}`;
}

export function searchAddress(search: string): string {
  return `#${new URLSearchParams({ find: search }).toString()}`;
}

/** For how long rows keep their places, so that none moves away under the pointer (milliseconds). */
const MIN_REST = 5_000;

export interface Places {
  readonly keys: readonly string[];
  readonly since: number;
}

/** The rows in an order that stays for five seconds at least. Meanwhile new rows come last. */
export function keepPlaces<Row>(
  rows: readonly Row[],
  keyOf: (row: Row) => string,
  places: Places | undefined,
  now: number,
): { readonly rows: readonly Row[]; readonly places: Places } {
  const wanted = rows.map(keyOf);
  const isSame = places?.keys.join('\n') === wanted.join('\n');
  if (places === undefined || isSame || now - places.since >= MIN_REST) {
    return { rows, places: isSame && places !== undefined ? places : { keys: wanted, since: now } };
  }
  const rank = (row: Row): number => {
    const place = places.keys.indexOf(keyOf(row));
    return place === -1 ? places.keys.length : place;
  };
  const kept = [...rows].sort((a, b) => rank(a) - rank(b));
  return { rows: kept, places: { keys: kept.map(keyOf), since: places.since } };
}
