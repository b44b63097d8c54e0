import { type Arena, checkHolds, queueUp, serveAll } from './test-arena.js';
import type { Contender, ContenderError, HeldLock } from './contender.js';
import { eventually, promise, promiseEqual, SCALE } from './assertions.js';
import { type ContractCase, everyStrategy, sharedStrategies, withHoldAtLeast } from './contract-case.js';

const WAITERS = 8;
/** A `holdAtLeast` in milliseconds that is long enough not to end during a test. */
const LONG_HOLD = 10_000;
const RACES = 100 * SCALE;

/** The cases that test how long a lock is held, and how it is lost. */
export const leaseCases: readonly ContractCase[] = [
  {
    title: 'renews the lease as long as its holder runs',
    appliesTo: everyStrategy,
    run: renews,
  },
  {
    title: 'hands off the lock of a paused holder when its lease expires',
    appliesTo: sharedStrategies,
    run: async (arena) => {
      const [holder, ...others] = await arena.processContenders(3);
      const key = arena.key('paused');
      const lock = await holder.acquire(key, { ttl: arena.ttl });
      const waiters = Array.from({ length: WAITERS }, (_, arrival) => others[arrival % 2] ?? others[0]);
      const attempts = await queueUp(arena, key, waiters, () => ({ ttl: arena.ttl }));
      const { at, remaining } = await lock.state();
      promise('the lease expires some time', remaining > 0 && remaining <= arena.ttl, { remaining });

      const resume = await holder.pause();
      const records = await serveAll(arena, attempts).finally(resume);
      promiseEqual('all waiters get the lock', records.length, WAITERS);
      const [first] = records;
      const leaseEnds = at + remaining;
      // The times of different processes can be compared, because all come from this machine's `Date.now()`. That clock has whole
      // milliseconds, so the lease's end is rounded down.
      const inTime = Number(first?.grantedAt) >= Math.floor(leaseEnds);
      promise('no waiter gets the lock before the lease expires', inTime, { leaseEnds, first });
      checkHolds(arena, records);
      const tokens = { paused: lock.token, first: first?.token };
      const rises = Number(first?.token) > Number(lock.token);
      promise('its token is higher than that of the paused holder', rises || !arena.traits.fencing, tokens);
    },
  },
  {
    title: 'ignores a grant that a paused waiter reads too late',
    appliesTo: sharedStrategies,
    run: async (arena) => {
      const [holder, third, waiter] = await arena.processContenders(3);
      const key = arena.key('paused-waiter');
      const options = { ttl: arena.ttl };
      const lock = await holder.acquire(key, options);
      const late = waiter.attempt(key, options);
      await arena.untilLastWaits(key, [late]);
      const resume = await waiter.pause();
      let next: HeldLock;
      try {
        await lock.release();
        next = await arena.soon('the next gets the lock', third.acquire(key, options));
      } finally {
        await resume();
      }
      await waiter.traits();
      await isUnharmed(holder, next, key);
      const { at: released } = await next.release();
      const last = await arena.soon('the waiter gets the lock', late.granted);
      if (arena.traits.order === 'process' && last.at < released) {
        // With a strategy such as `typeormLock()`, the database may have granted the lock to the waiter while its process was paused, and
        // then closed its idle connection. After resuming, the waiter first sees the grant. It must then notice the loss, and abort its
        // signal.
        const isLost = async (): Promise<boolean> => (await last.state()).aborted;
        await eventually('the signal of the waiter aborts', arena.patience, isLost);
      } else {
        const details = { released, at: last.at };
        promise('the waiter gets the lock after the others have released it', last.at >= released, details);
      }
      await last.release();
    },
  },
  {
    title: 'tells a holder that it lost the lock while it was paused',
    appliesTo: sharedStrategies,
    run: async (arena) => {
      const [holder, successor, third] = await arena.processContenders(3);
      const keys = { released: arena.key('late-release'), extended: arena.key('late-extend') };
      const options = { ttl: arena.ttl };
      const late = {
        released: await holder.acquire(keys.released, options),
        extended: await holder.acquire(keys.extended, options),
      };
      const resume = await holder.pause();
      let next: { released: HeldLock; extended: HeldLock };
      let release: Promise<unknown>;
      let extension: Promise<string>;
      try {
        const released = successor.acquire(keys.released, options);
        const extended = successor.acquire(keys.extended, options);
        next = {
          released: await arena.soon('the next gets the first lock', released),
          extended: await arena.soon('the next gets the second lock', extended),
        };
        // These two commands are sent while the holder's process is paused. It runs them as soon as it resumes, which may be before or
        // after it notices that its locks are lost.
        release = late.released.release();
        extension = codeOf(late.extended.extend(arena.ttl));
      } finally {
        await resume();
      }
      promiseEqual('a late extension fails', await arena.soon('the extension ends', extension), 'LOCK_LOST');
      await arena.soon('the release ends without an error', release);
      await eventually('the signal of the late holder aborts', arena.patience, async () => {
        const { aborted, reason, remaining } = await late.extended.state();
        return aborted && reason?.startsWith('LOCK_LOST') === true && remaining === 0;
      });
      await arena.soon('a late release is no error', late.extended.release());
      await isUnharmed(third, next.released, keys.released);
      await isUnharmed(third, next.extended, keys.extended);
    },
  },
  {
    title: 'hands off the lock of a killed holder, but not before holdAtLeast',
    appliesTo: sharedStrategies,
    run: async (arena) => {
      const [other, holder] = await arena.processContenders(2);
      const key = arena.key('killed');
      const kept = arena.key('killed-and-kept');
      const holdAtLeast = 1.25 * arena.ttl;
      const options = { ttl: arena.ttl };
      const askedAt = Date.now();
      await holder.acquire(kept, { ...options, holdAtLeast });
      const lock = await holder.acquire(key, options);
      const [attempt, later] = [other.attempt(key, options), other.attempt(kept, options)];
      await arena.untilWaiting(other, key, () => 1);
      await holder.kill();
      const next = await arena.soon('the next gets the lock', attempt.granted);
      const tokens = { killed: lock.token, next: next.token };
      const rises = Number(next.token) > Number(lock.token);
      promise('its token is higher than that of the killed holder', rises || !arena.traits.fencing, tokens);
      await next.release();
      const last = await arena.soon('the next gets the lock that was kept', later.granted);
      const waited = last.at - askedAt;
      const details = { waited, holdAtLeast };
      promise('the lock of a killed holder is kept until holdAtLeast', waited >= holdAtLeast - 2, details);
      await last.release();
    },
  },
  {
    title: 'can be released again without harm to later holders',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [holder, successor] = await arena.contenders(2);
      const key = arena.key('twice');
      const lock = await holder.acquire(key);
      const waiting = successor.attempt(key);
      await arena.untilLastWaits(key, [waiting]);
      await lock.release();
      const next = await arena.soon('the waiter gets the lock', waiting.granted);
      await arena.soon('a second release is no error', lock.release());
      await isUnharmed(holder, next, key);
      await next.release();
      await arena.soon('a third release is no error', lock.release());
      const last = await successor.acquire(key);
      await arena.soon('a fourth release is no error', lock.release());
      await isUnharmed(holder, last, key);
      await last.release();
      const state = await lock.state();
      promise('a release is no loss', !state.aborted && state.remaining === 0, state);
    },
  },
  {
    title: 'tells the old holder after a forced release',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [holder, successor, third] = await arena.contenders(3);
      const key = arena.key('force');
      const lock = await holder.acquire(key, { ttl: arena.ttl });
      const waiting = successor.attempt(key);
      await arena.untilLastWaits(key, [waiting]);
      const forced = await third.forceRelease(key);
      if (forced === undefined) {
        arena.inconclusive = 'The strategy has no forceRelease.';
        return;
      }
      promise('forceRelease says that the lock was held', forced);
      const next = await arena.soon('the waiter gets the lock', waiting.granted);
      const isLost = async (): Promise<boolean> => (await lock.state()).aborted;
      await eventually('the signal of the old holder aborts', arena.patience, isLost);
      promiseEqual('its extension fails', await codeOf(lock.extend(arena.ttl)), 'LOCK_LOST');
      await arena.soon('its release is no error', lock.release());
      await isUnharmed(third, next, key);
      await next.release();
      promiseEqual('forceRelease says that the lock was free', await third.forceRelease(key), false);
    },
  },
  {
    title: 'stays locked until holdAtLeast, even if it is released earlier',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [holder, other] = await arena.contenders(2);
      await withHoldAtLeast(arena, async (holdAtLeast) => {
        const key = arena.key(`hold-at-least-${holdAtLeast}`);
        const askedAt = Date.now();
        const lock = await holder.acquire(key, { holdAtLeast });
        const waiting = [other.attempt(key)];
        await arena.untilLastWaits(key, waiting);
        waiting.push(holder.attempt(key));
        await lock.release();
        const readyAfter = Date.now() - askedAt;
        const records = await serveAll(arena, waiting);
        promiseEqual('the waiters get the lock afterwards', records.length, waiting.length);
        const waited = Number(records[0]?.grantedAt) - askedAt;
        // The check allows two milliseconds less, because the times come from `Date.now()`, which drops fractions of a millisecond.
        promise('no waiter gets the lock before', waited >= holdAtLeast - 2, { waited });
        const { aborted } = await lock.state();
        promise('a release is no loss, even if the lock is kept', !aborted);
        return readyAfter;
      });
    },
  },
  {
    title: 'runs a job once when two processes start it together',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const applications = await arena.applications();
      const key = arena.key('job');
      let runs = 0;
      const job = (): string => {
        runs += 1;
        return 'ran';
      };
      const options = { whenBusy: 'skip', holdAtLeast: LONG_HOLD } as const;
      const calls = applications.map(({ locks }) => locks.run(key, job, options));
      const outcomes = await arena.soon('both calls end', Promise.all(calls));
      promiseEqual('the job runs once', runs, 1);
      promiseEqual('one call skips it', outcomes.filter((outcome) => outcome === undefined).length, 1);
      const forced = applications[0].locks.forceRelease(key).catch(() => undefined);
      await arena.soon('the lock is released by force', forced);
    },
  },
  {
    title: `stays released when an extension arrives late, in ${RACES} races`,
    appliesTo: everyStrategy,
    run: async (arena) => {
      const contenders = await arena.contenders(2);
      const key = arena.key('race');
      const plan = { key, times: RACES, ttl: 20_000 };
      const races = Promise.all(contenders.map((contender) => contender.race(plan)));
      const results = await arena.inTheEnd('all rounds end', races);
      const losses = results.reduce((sum, each) => sum + each.losses, 0);
      promiseEqual('a release is no loss, whatever an extension says', losses, 0);
      const outcomes = results.flatMap((each) => each.outcomes);
      const unknown = outcomes.filter(
        (outcome) => !['extended', 'LOCK_LOST', 'LOCK_NOT_OWNED'].includes(outcome),
      );
      promiseEqual('an extension succeeds, or says that the lock is not held', unknown, []);
      promiseEqual('the lock is free afterwards', await contenders[0].probe(key), 'granted');
    },
  },
];

async function renews(arena: Arena, tries = 3): Promise<void> {
  const [holder, other] = await arena.contenders(2);
  const key = arena.key('alive');
  const lock = await holder.acquire(key, { ttl: arena.ttl });
  const next = other.attempt(key, { ttl: arena.ttl });
  const outcome = await other.attempt(key, { waitTime: 1.6 * arena.ttl, ttl: arena.ttl }).outcome();
  const state = await lock.state();
  // The test is repeated if the holder's event loop stalled. The lease then expired because the machine was too busy to renew it, which is
  // not the strategy's fault.
  if (state.aborted && state.stall > arena.ttl / 3 && tries > 1) {
    await arena.clear();
    return renews(arena, tries - 1);
  }
  promise('the holder still has its lock', !state.aborted && state.remaining > 0, state);
  promiseEqual('the lock is still busy after a longer wait than its ttl', outcome, 'LOCK_BUSY');
  await lock.release();
  const later = await arena.soon('the waiter gets the lock', next.granted);
  const lease = await later.state();
  const isWhole = !lease.aborted && lease.remaining > arena.ttl / 2;
  promise('the wait does not shorten the lease', isWhole, lease);
  await later.release();
}

/** Asserts that the holder still has its lock: others find it busy, its signal is not aborted, and it can extend its lease. */
async function isUnharmed(other: Contender, holder: HeldLock, key: string): Promise<void> {
  promiseEqual('the lock of the later holder is busy', await other.probe(key), 'LOCK_BUSY');
  await holder.extend(1_000);
  const state = await holder.state();
  promise('the later holder still has its lock', !state.aborted && state.remaining > 0, state);
}

function codeOf(pending: Promise<unknown>): Promise<string> {
  return pending.then(
    () => 'no error',
    (error: ContenderError) => error.code ?? `${error.name}: ${error.message}`,
  );
}
