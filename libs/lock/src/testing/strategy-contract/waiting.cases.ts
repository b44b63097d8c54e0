import { type Arena, checkHolds, queueUp, serveAll } from './test-arena.js';
import type { Attempt, Contender, ContenderError } from './contender.js';
import { eventually, inTime, promise, promiseEqual } from './assertions.js';
import { type ContractCase, everyStrategy, orderedStrategies, unorderedStrategies } from './contract-case.js';
import { ProcessContender } from './process-contender.js';

const WAIT = 200;
const LATEST = 500;
const WAITERS = 50;
const PROBES = 20;
/**
 * The `waitTime` of the waiters that are meant to give up. On a fast machine, all waiters have queued by the time it ends, so some of them
 * give up just while the lock is being passed on.
 */
const SHORT_WAIT = 1_000;

/** The cases that test how a wait ends, and which waiter comes next. */
export const waitingCases: readonly ContractCase[] = [
  {
    title: `gives up after ${WAIT} ms, and names the busy key`,
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [holder, other] = await arena.contenders(2);
      const key = arena.key('wait');
      const lock = await holder.acquire(key);
      await inTime({ earliest: WAIT, latest: LATEST }, async () => {
        const error = await arena.soon('the wait ends', failureOf(other.attempt(key, { waitTime: WAIT })));
        promiseEqual('the error names the key', [error.code, error.key], ['LOCK_BUSY', key]);
      });
      promiseEqual('the holder keeps its lock', await other.probe(key), 'LOCK_BUSY');
      await lock.release();
      await isFree(arena, other, key);
    },
  },
  {
    title: 'tries once when waitTime is 0',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [holder, other] = await arena.contenders(2);
      const key = arena.key('once');
      promiseEqual('a free lock is granted', await other.probe(key), 'granted');
      const lock = await holder.acquire(key);
      await inTime({ earliest: 0, latest: LATEST }, async () => {
        promiseEqual('a held lock is busy', await arena.soon('the try ends', other.probe(key)), 'LOCK_BUSY');
      });
      await lock.release();
      await isFree(arena, other, key);
    },
  },
  {
    title: 'stops waiting and leaves the queue when its signal aborts',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [holder, other] = await arena.contenders(2);
      const key = arena.key('abort');
      const lock = await holder.acquire(key);
      const attempt = other.attempt(key);
      await arena.untilWaiting(other, key, () => 1);
      await attempt.abort();
      const outcome = await arena.soon('the wait ends', attempt.outcome());
      promiseEqual('the abort ends the wait', outcome, 'ABORTED');
      const { aborted } = await lock.state();
      promise('the holder keeps its lock', !aborted);
      await lock.release();
      await isFree(arena, other, key);
    },
  },
  {
    title: 'takes no lock when its signal is aborted already',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [contender] = await arena.contenders(1);
      const key = arena.key('aborted');
      const attempt = contender.abortedAttempt(key);
      promiseEqual('the attempt fails', await arena.soon('the attempt ends', attempt.outcome()), 'ABORTED');
      await isFree(arena, contender, key);
    },
  },
  {
    title: `serves ${WAITERS} waiters in order of arrival while a third gives up`,
    appliesTo: orderedStrategies,
    run: serveMany,
  },
  {
    title: `serves ${WAITERS} waiters one at a time while a third gives up`,
    appliesTo: unorderedStrategies,
    run: serveMany,
  },
  {
    title: 'skips a waiter whose process is gone',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [holder, other, leaving] = await arena.contenders(3);
      const key = arena.key('gone');
      const lock = await holder.acquire(key);
      const [first, gone, last] = await queueUp(arena, key, [holder, leaving, other]);
      if (first === undefined || gone === undefined || last === undefined)
        throw new Error('Three must wait.');
      await leave(leaving, gone);
      // The store notices only a little later that the waiter's process was killed. Meanwhile, the test keeps trying the lock, and none of
      // these tries may get it.
      for (let probe = 0; probe < PROBES; probe += 1) {
        promiseEqual('no call overtakes the waiters', await other.probe(key), 'LOCK_BUSY');
      }
      const early = [first, last].filter(({ settled }) => settled);
      promiseEqual('no waiter gets the lock while it is held', early.length, 0);

      const { at: released } = await lock.release();
      const records = await serveAll(arena, [first, last]);
      // The strategy must skip the killed waiter. If it gave that waiter the lock, the other waiters would have to wait for the lease to
      // expire, which takes longer than the test's timeout.
      promiseEqual('both remaining waiters get the lock', records.length, 2);
      const inTurn = records.every(({ grantedAt }) => grantedAt >= released);
      promise('no waiter gets the lock before its release', inTurn, records);
      checkHolds(arena, records);
    },
  },
];

async function serveMany(arena: Arena): Promise<void> {
  const contenders = await arena.contenders(3);
  const key = arena.key('queue');
  const lock = await contenders[0].acquire(key);
  const attempts = await queueUp(
    arena,
    key,
    Array.from({ length: WAITERS }, (_, arrival) => contenders[arrival % 3] ?? contenders[0]),
    // Every third waiter gives up after a short time. Adding `arrival / 3` spreads those waiters over all three clients.
    (arrival) => ((arrival + Math.floor(arrival / 3)) % 3 === 0 ? { waitTime: SHORT_WAIT } : {}),
  );
  const settled = (): readonly Attempt[] => attempts.filter((attempt) => attempt.settled);
  await eventually('two short waits end', SHORT_WAIT + arena.patience, () => settled().length > 1);
  const outcomes = await Promise.all(settled().map((attempt) => attempt.outcome()));
  promise('no waiter gets the lock while it is held', !outcomes.includes('granted'));
  await lock.release();
  const records = await serveAll(arena, attempts);
  const patient = WAITERS - Math.ceil(WAITERS / 3);
  promise('all patient waiters get the lock', records.length >= patient, records.length);
  checkHolds(arena, records);
}

/** Makes a waiter disappear, by killing its process. If the waiter runs in the test's own process, its request is aborted instead. */
async function leave(contender: Contender, attempt: Attempt): Promise<void> {
  if (contender instanceof ProcessContender) return contender.kill();
  await attempt.abort();
  await attempt.outcome();
}

/**
 * Asserts that the lock is free, and so was not granted to a call that had already given up. Such a call would keep the lock for a whole
 * lease, which is longer than the test's timeout.
 */
async function isFree(arena: Arena, contender: Contender, key: string): Promise<void> {
  const lock = await arena.soon('the lock is free for the next', contender.acquire(key));
  await lock.release();
}

async function failureOf(attempt: Attempt): Promise<Partial<ContenderError>> {
  return attempt.granted.then(
    () => ({ code: 'granted' }),
    (error: ContenderError) => error,
  );
}
