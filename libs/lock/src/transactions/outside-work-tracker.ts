/**
 * Tracks the work that a transactional call starts outside its transaction, as in `await outsideLocks(() => audits.save(entry))`. That work
 * needs a second connection while the call keeps its first, so many such calls can use up the pool: see `pool-monitor.ts`.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { processGlobal } from '../utils/process-global.js';
import type { Frame } from '../core/call-tree/frames.js';
import { addContext } from '../core/context/ambient-contexts.js';
import type { ConnectedCall, PoolMonitor } from './state/pool-monitor.js';
import { isLevelFrame, type Transaction } from './state/transaction.js';

/**
 * Code in `outsideLocks()` runs outside the transaction of the locked call that has started it, and needs a second connection.
 * `startingCalls` remembers those calls, so that the library can notice when they use up the pool. It is a separate `AsyncLocalStorage`,
 * because `outsideLocks()` clears the library's main one.
 */
const { startingCalls } = processGlobal('outside-work', () => ({
  startingCalls: new AsyncLocalStorage<readonly ConnectedCall[]>(),
  context: addContext({ leave }),
}));

function leave<T>(work: () => T, from?: Frame): T {
  const calls: ConnectedCall[] = [];
  for (let frame = from; frame !== undefined; frame = frame.outer) {
    if (!isLevelFrame(frame)) continue;
    const call = frame.transaction.link.source?.pool.noteOutsideWork(frame.transaction);
    if (call !== undefined) calls.push(call);
  }
  return calls.length === 0 ? work() : runStartedBy(calls, work);
}

/** Records that a call has a connection of the pool until the end of its transaction. */
export function countCall(pool: PoolMonitor, transaction: Transaction): void {
  pool.beginCall(transaction);
  transaction.onEnd(() => pool.endCall(transaction));
}

export function runStartedBy<T>(calls: readonly ConnectedCall[], work: () => T): T {
  return startingCalls.run(
    [...calls, ...(startingCalls.getStore() ?? []).filter((call) => !call.isOver)],
    work,
  );
}

/**
 * Makes a function remember which locked calls have started the running code, even if the function later runs in another async context.
 * Those calls each keep a pooled connection. If the function needs another one, the library can then notice that the calls are using up the
 * pool.
 */
export function bindStartingCalls<T>(work: () => T): () => T {
  const calls = startingCalls.getStore() ?? [];
  return () => startingCalls.run(calls, work);
}

/**
 * Finds the locked call that has started the running code outside its transaction, as with `outsideLocks()`. Returns the nearest such call
 * that still has a connection of this pool, or undefined.
 */
export function startingCall(pool: PoolMonitor): ConnectedCall | undefined {
  return startingCalls.getStore()?.find((call) => call.pool === pool && !call.isOver);
}

export function isInEndHook(pool: PoolMonitor): boolean {
  return startingCall(pool)?.giveUpConnection !== undefined;
}

/**
 * Prevents a deadlock on the connection pool. Call this when the running code is about to need a connection.
 *
 * The code may come from a hook that runs after a locked call's commit or rollback. The call keeps its own connection until the hook ends,
 * so many such calls can fill the pool. This makes the call give its connection up. That happens at once if locked calls have all
 * connections, and otherwise once the pool has been stuck for a while.
 *
 * @param waits - tells whether the running code is still waiting for a connection
 */
export function makeRoomIn(pool: PoolMonitor, waits: () => boolean): void {
  for (const call of startingCalls.getStore() ?? []) {
    if (call.pool !== pool || call.giveUpConnection === undefined) continue;
    (call.hookWaits ??= []).push(waits);
    if (pool.isFullOfCalls) call.giveUpConnection();
  }
}
