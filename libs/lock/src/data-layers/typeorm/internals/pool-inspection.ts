/**
 * Reads the size, use and queue of a data source's connection pool, which TypeORM doesn't expose. That is the pool of the primary server,
 * from `pg` or `mysql2`. `private-members.ts` lists the private members that are read.
 */
import { isConnected, sourceOf, type Runner, type Source } from './private-members.js';

/** The requests that wait for a connection, the oldest first. */
export interface PoolQueue {
  readonly length: number;
  readonly 0?: object;
  peekFront?(): object | undefined;
  pop(): object | undefined;
  push(request: object): void;
}

interface PgPool {
  readonly options?: { max?: number | string };
  readonly totalCount?: number;
  readonly idleCount?: number;
  readonly _clients?: readonly { readonly readyForQuery?: boolean }[];
  readonly _pendingQueue?: PoolQueue;
}

interface Mysql2Pool {
  readonly config?: { connectionLimit?: number };
  readonly _allConnections?: {
    readonly length: number;
    toArray?(): readonly { readonly _command?: object | null }[];
  };
  readonly _freeConnections?: { readonly length: number };
  readonly _connectionQueue?: PoolQueue;
}

/** Returns the driver's pool. Undefined if the data source is a mock, or is not initialised. */
function poolOf({ driver }: Source): (PgPool & Mysql2Pool) | undefined {
  const { master, pool, poolCluster } = Object(driver) as {
    readonly master?: PgPool;
    readonly pool?: Mysql2Pool;
    readonly poolCluster?: { readonly _nodes?: { readonly MASTER?: { readonly pool?: Mysql2Pool } } };
  };
  return master ?? pool ?? poolCluster?._nodes?.MASTER?.pool;
}

/** The maximum number of connections in the pool, or 0 if the pool has no limit. */
export function poolSizeOf(source: Source): number {
  const pool = poolOf(source);
  return Number(pool?.options?.max ?? pool?.config?.connectionLimit ?? poolSizeInOptions(source));
}

/**
 * Computes the default of the option `maxConnections`, which limits how many of the pool's connections locks may use. The default is all
 * but two connections, and at least half of the pool, rounded down.
 *
 * If the data source's options name a larger pool size than the driver reports, the larger size is used. The application may rely on
 * holding that many locks at once.
 */
export function connectionsForLocks(source: Source): number {
  const size = Math.max(poolSizeOf(source), poolSizeInOptions(source) || 0);
  return Math.max(1, Math.floor(size / 2), size - 2);
}

/** Guesses the pool's size from the data source's options. The default of both drivers is 10. */
function poolSizeInOptions({ options }: Source): number {
  const { poolSize = 10, extra } = options as {
    readonly poolSize?: number;
    readonly extra?: { readonly max?: number; readonly connectionLimit?: number };
  };
  return extra?.max ?? extra?.connectionLimit ?? poolSize;
}

/** How many connections are checked out of the pool. NaN if the pool can't be read. */
export function connectionsInUse(source: Source): number {
  const pool = poolOf(source);
  const open = pool?.totalCount ?? pool?._allConnections?.length ?? NaN;
  return open - (pool?.idleCount ?? pool?._freeConnections?.length ?? NaN);
}

/** Returns the pool's private queue of waiting requests. Undefined if this version of the driver has no such member. */
export function poolQueueOf(source: Source): PoolQueue | undefined {
  const pool = poolOf(source);
  const queue = pool?._pendingQueue ?? pool?._connectionQueue;
  const isKnown = typeof queue?.pop === 'function' && typeof queue.push === 'function';
  return isKnown ? queue : undefined;
}

/** The request that gets the next connection. */
export function nextRequestOf(source: Source): object | undefined {
  const queue = poolQueueOf(source);
  return queue?.peekFront?.() ?? queue?.[0];
}

/**
 * Whether a `pg` pool has an idle connection. `pg` briefly queues a request even then, so a queued request alone doesn't mean that the pool
 * is full. `mysql2` never does that, so this is always false for `mysql2`.
 */
export function hasIdleConnection(source: Source): boolean {
  return (poolOf(source)?.idleCount ?? 0) > 0;
}

/** Whether one of the pool's connections is waiting for the server's response to a query. */
export function runsQuery(source: Source): boolean {
  const { _clients: ofPg = [], _allConnections: ofMysql2 } = poolOf(source) ?? {};
  return (
    ofPg.some((each) => each.readyForQuery === false) ||
    (ofMysql2?.toArray?.() ?? []).some((each) => each._command)
  );
}

/** Whether a runner has requested a connection from the primary's pool, and has not got one yet. */
export function waitsForPool(runner: Runner): boolean {
  const { mode, databaseConnectionPromise: connecting } = runner as Runner &
    Readonly<Record<string, unknown>>;
  if (connecting === undefined || isConnected(runner) || runner.isReleased) return false;
  const { replication } = sourceOf(runner).options as {
    readonly replication?: { readonly slaves?: readonly object[] };
  };
  return mode !== 'slave' || !replication?.slaves?.length;
}
