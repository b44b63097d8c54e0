/**
 * `sqlLock()` passes a young lock to the next call of its process. No test may depend on ending a call within those 50 ms, so they stop the
 * process's clocks. Timers and the database's clock keep running.
 */
import timers from 'node:timers/promises';
import {
  afterCommit,
  createLocks,
  type LockRequest,
  type LockStrategy,
  type StrategyLease,
} from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { LeaseTable } from '../../../libs/lock/src/sql/lease-table';
import { beforeTimer } from '../../support/before-timer';
import { eventually } from '../../support/eventually';
import { closedLocksIn, describeOnSql, query } from '../../support/sql-locks';
import { lockRequest, outcome } from '../../support/typeorm/lock-bench';

const TABLE = 'distributed_lock_lease';
const [TAKE, RENEW, RELEASE] = [/INSERT INTO/, /SET expires_at = greatest/, /owner = '' WHERE/];
const RECORD = /SET token = greatest.* expires_at = greatest/;
const TTL = 600_000;
const DAY = 86_400_000;
const FORCED = { code: 'LOCK_LOST', reason: 'it was released by force' };

/** Stops both clocks of the process, and returns a function that moves them on. */
function stopClocks(): (milliseconds: number) => void {
  const [now, wallClock] = [Math.ceil(performance.now()), Date.now()];
  let moved = 0;
  jest.spyOn(performance, 'now').mockImplementation(() => now + moved);
  jest.spyOn(Date, 'now').mockImplementation(() => wallClock + moved);
  return (milliseconds) => void (moved += milliseconds);
}

/** Runs each step in place of one wait of a forced release. Returns the durations of those waits. */
function inForcedWaits(...steps: (() => Promise<unknown>)[]): number[] {
  const waits: number[] = [];
  const spy = jest.spyOn(timers, 'setTimeout');
  for (const step of steps) {
    spy.mockImplementationOnce(async (duration = 0) => {
      waits.push(duration);
      await step();
    });
  }
  return waits;
}

/** Resolves at one of the moments 0 to 7 of a pass, which takes some microtasks, and then a turn of the event loop. */
async function reach(moment: number): Promise<void> {
  for (let tick = 0; tick < moment; tick += 1) await Promise.resolve();
  if (moment >= 6) await timers.setImmediate();
  if (moment === 7) await timers.setImmediate();
}

function acquire(lock: LockStrategy, request: Partial<LockRequest> = {}): Promise<StrategyLease> {
  return lock.acquire(lockRequest('job', { ttl: TTL, waitTime: TTL, ...request }));
}

/** Releases a lease while another call of its process waits, and resolves to that call's lease. */
async function handOver(
  lock: LockStrategy,
  lease: StrategyLease,
  request: Partial<LockRequest> = {},
): Promise<StrategyLease> {
  const [next] = await Promise.all([acquire(lock, request), lease.release()]);
  return next;
}

describeOnSql('sqlLock', (scene) => {
  const open = (url = scene.url) => scene.locks.open({ url, timeout: TTL });
  const row = async () =>
    (await query(scene.url, `SELECT * FROM ${TABLE} WHERE name = 'job' AND id NOT LIKE 'forced%'`))[0] ?? {};
  const isRecorded = ({ token }: StrategyLease): Promise<void> =>
    eventually('the row has the token', async () => Number((await row())['token']) === token);
  /** Makes the lock look as if it was taken just now, however slow the test is. */
  const keepYoung = () => query(scene.url, `UPDATE ${TABLE} SET taken_at = taken_at + ${DAY}`);
  const makeOld = () => query(scene.url, `UPDATE ${TABLE} SET taken_at = taken_at - ${2 * DAY}`);
  let advance: (milliseconds: number) => void;

  async function watched() {
    const proxy = await scene.openProxy();
    const lock = await open(proxy.url);
    proxy.sent.length = 0;
    const count = (statement: RegExp): number => proxy.sent.filter((sent) => statement.test(sent)).length;
    return { proxy, lock, count };
  }

  beforeEach(() => void (advance = stopClocks()));
  afterEach(() => void jest.restoreAllMocks());

  describe('a hot key', () => {
    it('is passed with rising tokens for 50 ms, and then goes to the waiter of another process', async () => {
      const [{ lock, count }, other] = [await watched(), await open()];
      const first = await acquire(lock);
      const foreign = acquire(other);
      await eventually('it is next', async () => (await row())['next_owner'] !== '');
      const second = await handOver(lock, first);
      await isRecorded(second);
      advance(49);
      const third = await handOver(lock, second);
      expect([second.token, third.token]).toEqual([Number(first.token) + 1, Number(first.token) + 2]);
      expect([count(TAKE), count(RELEASE), third.remaining]).toEqual([1, 0, TTL - 49]);

      await query(scene.url, `UPDATE ${TABLE} SET next_since = 0, next_until = next_until + ${DAY}`);
      advance(1);
      const fourth = handOver(lock, third);
      const next = await Promise.race([foreign, fourth]);
      expect([count(RELEASE), next.token]).toEqual([1, (await foreign).token]);
      expect(next.token).toBeGreaterThan(Number(third.token));
      await next.release();
      await (await fourth).release();
      expect((await other.inspect('job')).held).toBe(false);
    });

    it('is passed only after the previous caller has continued, and its afterCommit() callback has begun', async () => {
      const proxy = await scene.openProxy();
      const locks = await createLocks({ strategy: sqlLock({ url: proxy.url }) });
      const steps: string[] = [];
      const call = async (): Promise<void> => {
        await locks.run('job', () => {
          steps.push('method');
          afterCommit(() => void steps.push('afterwards'));
        });
        steps.push('afterwards');
      };
      await Promise.all([call(), call()]).finally(() => locks.close());
      expect(steps).toEqual(['method', 'afterwards', 'afterwards', 'method', 'afterwards', 'afterwards']);
      expect(proxy.sent.filter((sent) => TAKE.test(sent) && sent.includes("'job'"))).toHaveLength(1);
    });

    it('is taken anew if it has become too old while it was passed', async () => {
      const { lock, count } = await watched();
      const first = await acquire(lock);
      const second = acquire(lock);
      await first.release();
      expect(count(RELEASE)).toBe(0);
      advance(50);
      await second;
      expect([count(RELEASE), count(TAKE)]).toEqual([1, 2]);
    });

    it('is not passed by a holder that has lost it', async () => {
      const { lock, count } = await watched();
      const first = await acquire(lock);
      const second = acquire(lock);
      await makeOld();
      await lock.forceRelease('job');
      await first.release();
      expect([await outcome((await second).extend(DAY)), count(RECORD)]).toEqual(['fine', 0]);
    });

    it('is taken anew if the lease of the holder is not what the waiter needs', async () => {
      const { lock, count } = await watched();
      const cases: [holder: Partial<LockRequest>, waiter: Partial<LockRequest>, extension?: number][] = [
        [{}, { ttl: 2 * TTL }],
        [{}, { ttl: TTL / 2 }],
        [{}, { holdAtLeast: 1 }],
        [{ holdAtLeast: 1 }, {}],
        [{}, {}, DAY],
      ];
      for (const [holder, waiter, extension = 0] of cases) {
        const first = await acquire(lock, holder);
        await first.extend(extension);
        const releases = count(RELEASE);
        const second = await handOver(lock, first, waiter);
        expect([holder, waiter, count(RELEASE)]).toEqual([holder, waiter, releases + 1]);
        expect(second.token).toBeGreaterThan(Number(first.token));
        await second.release();
      }
    });

    it('is not passed if its take was answered so late that a renewal followed', async () => {
      const { lock, count } = await watched();
      const taking = acquire(lock);
      advance(TTL / 2 + 1);
      const first = await taking;
      await handOver(lock, first);
      expect([count(RENEW), count(RELEASE), count(TAKE)]).toEqual([1, 1, 2]);
    });

    it('is not passed after a renewal that has failed, and the release records the token', async () => {
      const { proxy, lock, count } = await watched();
      const first = await acquire(lock);
      proxy.cause('delay', RECORD, Infinity);
      const second = await handOver(lock, first);
      await handOver(lock, second);
      const releases = proxy.sent.filter((sent) => RELEASE.test(sent));
      expect([count(TAKE), releases]).toEqual([2, [expect.stringContaining(`THEN ${second.token}`)]]);
    });

    it('is released if its waiter is aborted at any moment of the pass', async () => {
      const lock = await open();
      for (let moment = 0; moment < 8; moment += 1) {
        const [first, abort] = [await acquire(lock), new AbortController()];
        const second = acquire(lock, { signal: abort.signal }).then((lease) => lease.release());
        const released = first.release();
        await reach(moment);
        abort.abort();
        await Promise.all([released, outcome(second)]);
        await eventually('the row is free', async () => (await closedLocksIn(scene.url)).length === 0);
      }
    });

    it('is released if its process shuts down at any moment of the pass', async () => {
      for (let moment = 0; moment < 8; moment += 1) {
        const lock = await open();
        const second = outcome(handOver(lock, await acquire(lock)));
        await reach(moment);
        await Promise.all([lock.close(), second]);
        expect([moment, await closedLocksIn(scene.url)]).toEqual([moment, []]);
      }
    });

    it('never looks fresh after the process was blocked for its ttl, at any moment of the pass', async () => {
      const { lock, count } = await watched();
      let expired = 0;
      for (let moment = 0; moment < 8; moment += 1) {
        const first = await acquire(lock);
        const releases = count(RELEASE);
        const second = handOver(lock, first);
        await reach(moment);
        advance(TTL);
        const lease = await second;
        const wasPassed = count(RELEASE) === releases;
        expect([moment, lease.signal.aborted]).toEqual([moment, wasPassed]);
        expired += Number(wasPassed);
        await lease.release();
      }
      expect(expired).toBeGreaterThan(0);
    });

    it('repeats no token if the clock is behind the tokens, and a holder is cut off', async () => {
      const [{ proxy, lock }, other] = [await watched(), await open()];
      const warm = await acquire(lock);
      await warm.release();
      await query(scene.url, `UPDATE ${TABLE} SET token = token + ${DAY}999`);
      const first = await acquire(lock);
      proxy.cause('delay', RECORD, Infinity);
      const second = await handOver(lock, first);
      await query(scene.url, `UPDATE ${TABLE} SET expires_at = 0`);
      const third = await acquire(other);
      const offsets = [first, second, third].map(({ token }) => Number(token) - Number(warm.token));
      expect(offsets.map((offset) => offset - DAY * 1_000)).toEqual([1_001, 1_002, 1_003]);
    });
  });

  describe('a call that was passed its lock', () => {
    it('records its token although the connection for renewals is silent, and later renews there', async () => {
      const { proxy, lock, count } = await watched();
      proxy.cause('fall silent', RENEW);
      const earlier = await lock.acquire(lockRequest('other', { ttl: TTL }));
      await earlier.extend(DAY);
      const second = await handOver(lock, await acquire(lock));
      const setTimer = globalThis.setTimeout;
      // Without its timer, the fallback to the other connection never comes.
      const noFallback = jest
        .spyOn(globalThis, 'setTimeout')
        .mockImplementation((run, delay) => setTimer(run, delay === 500 ? TTL : delay));
      const third = await beforeTimer(30_000, handOver(lock, second));
      await isRecorded(third);
      expect([third.token, count(RECORD)]).toEqual([Number(second.token) + 1, 2]);

      const extended = outcome(third.extend(DAY));
      await eventually(
        'the renewal waits',
        () => noFallback.mock.calls.filter(([, delay]) => delay === 500).length > 1,
      );
      await lock.inspect('job');
      expect([count(RECORD), count(RENEW)]).toEqual([2, 2]);
      jest.restoreAllMocks();
      await proxy.close();
      await extended;
    });

    it('records its own token beside those of other keys, and never lowers the token of its row', async () => {
      const lock = await open();
      const keys = ['a', 'b', 'c', 'd'];
      const firsts = [];
      for (const key of keys) {
        firsts.push(await acquire(lock, { key }));
        await timers.setTimeout(2);
      }
      await query(scene.url, `UPDATE ${TABLE} SET token = token + 5 WHERE name = 'd'`);
      const seconds = await Promise.all(firsts.map((first, at) => handOver(lock, first, { key: keys[at] })));
      await Promise.all(seconds.map((second) => second.extend(DAY)));
      const rows = await query(scene.url, `SELECT token FROM ${TABLE} WHERE length(name) = 1 ORDER BY name`);
      const rises = firsts.map(({ token }, at) => Number(rows[at]?.['token']) - Number(token));
      expect(rises).toEqual([1, 1, 1, 5]);
    });

    it('tries again to record its token after a tenth of its ttl', async () => {
      const { proxy, lock } = await watched();
      const first = await acquire(lock);
      const timer = jest.spyOn(globalThis, 'setTimeout');
      const retry = () => timer.mock.calls.find(([, delay]) => delay === TTL / 10)?.[0];
      proxy.cause('delay', RECORD, Infinity);
      const second = await handOver(lock, first);
      await eventually('the renewal has failed', () => retry() !== undefined);
      expect(Number((await row())['token'])).toBe(first.token);
      proxy.cause('delay', RECORD, 0);
      retry()?.();
      await isRecorded(second);
    });
  });

  describe('a forced release of a young lock', () => {
    it("leaves the next holder alone with the previous holder's token, and keeps others out meanwhile", async () => {
      const [lock, operator] = [await open(), await open()];
      const first = await acquire(lock);
      await keepYoung();
      let second = first;
      const waits = inForcedWaits(async () => {
        expect(await outcome(acquire(operator, { waitTime: 0 }))).toBe('LOCK_BUSY');
        await isRecorded((second = await handOver(lock, first)));
      });
      expect([await operator.forceRelease('job', first.token), waits]).toEqual([false, [150]]);
      expect([second.token, await outcome(second.extend(DAY))]).toEqual([Number(first.token) + 1, 'fine']);
    });

    it('frees a holder by its own token, which the row gets only during the wait', async () => {
      const [{ proxy, lock }, operator] = [await watched(), await open()];
      const first = await acquire(lock);
      await keepYoung();
      proxy.cause('delay', RECORD, Infinity);
      const second = await handOver(lock, first);
      await eventually('the renewal is under way', () => proxy.sent.some((sent) => RECORD.test(sent)));
      inForcedWaits(() => proxy.deliver().then(makeOld));
      expect(await operator.forceRelease('job', second.token)).toBe(true);
      expect((await acquire(operator, { waitTime: 0 })).token).toBeGreaterThan(Number(second.token));
    });

    it.each([
      ['was passed the lock', 0],
      ['has taken the lock', 50],
    ])('without a token frees the call that %s during the wait, and tells it', async (_, age) => {
      const lock = await open();
      let holder = await acquire(lock);
      await keepYoung();
      inForcedWaits(async () => {
        advance(age);
        holder = await handOver(lock, holder);
        await makeOld();
      });
      expect(await lock.forceRelease('job')).toBe(true);
      expect(holder.signal.reason).toMatchObject(FORCED);
      expect(await lock.inspect('job')).toMatchObject({ held: false });
    });

    it('keeps a key closed that was taken during the wait, for as long as it can be passed', async () => {
      const [lock, operator] = [await open(), await open()];
      let holder = await acquire(lock);
      await keepYoung();
      const waits = inForcedWaits(
        async () => {
          await holder.release();
          holder = await acquire(lock);
          await keepYoung();
        },
        async () => {
          const { owner, expires_at: end, token } = await row();
          expect([owner, Number(end) - Number(token) / 1_000 >= 75]).toEqual(['', true]);
          holder = await handOver(lock, holder);
        },
      );
      expect([await operator.forceRelease('job'), waits]).toEqual([true, [75, 76]]);
      await eventually('the call that was passed the lock knows', () => holder.signal.aborted);
      expect(holder.signal.reason).toMatchObject(FORCED);
    });

    it('does not open a key that another forced release keeps closed', async () => {
      const [lock, operator] = [await open(), await open()];
      await acquire(lock);
      await keepYoung();
      await query(scene.url, `UPDATE ${TABLE} SET owner = ''`);
      const waits = inForcedWaits(async () => {
        expect(await outcome(acquire(operator, { waitTime: 0 }))).toBe('LOCK_BUSY');
        await makeOld();
      });
      expect([await operator.forceRelease('job'), waits]).toEqual([true, [75]]);
    });

    it('without a token frees a lock whose next token is recorded at the last moment', async () => {
      const [lock, operator] = [await open(), await open()];
      await acquire(lock);
      await makeOld();
      // The marker is the statement between the last read and the release.
      jest.spyOn(LeaseTable.prototype, 'markForced').mockReturnValue(`UPDATE ${TABLE} SET token = token + 1`);
      expect([await operator.forceRelease('job'), await closedLocksIn(scene.url)]).toEqual([true, []]);
    });

    it("does not tell a holder of its own process that another's lock was released", async () => {
      const [lock, other] = [await open(), await open()];
      const stale = await acquire(lock);
      await query(scene.url, `UPDATE ${TABLE} SET expires_at = 0`);
      await acquire(other);
      expect([await lock.forceRelease('job'), stale.signal.aborted]).toEqual([true, false]);
    });

    it('is finished by a process that shuts down during the wait', async () => {
      const [lock, operator] = [await open(), await open()];
      const { token } = await acquire(lock);
      await keepYoung();
      let closed: Promise<void> | undefined;
      const setTimer = globalThis.setTimeout;
      inForcedWaits(async () => {
        // However slow the test is, the shutdown's time does not run out.
        jest.spyOn(globalThis, 'setTimeout').mockImplementation((run) => setTimer(run, TTL).unref());
        closed = operator.close();
        jest.mocked(globalThis.setTimeout).mockRestore();
        await makeOld();
      });
      expect(await operator.forceRelease('job', token)).toBe(true);
      await closed;
      expect(await closedLocksIn(scene.url)).toEqual([]);
    });

    it('does not wait for an old lock, a free one, or an earlier token', async () => {
      const lock = await open();
      const waits = inForcedWaits(() => Promise.resolve());
      const { token } = await acquire(lock);
      await keepYoung();
      expect(await lock.forceRelease('job', Number(token) - 1)).toBe(false);
      await makeOld();
      expect([await lock.forceRelease('job'), await lock.forceRelease('job')]).toEqual([true, false]);
      expect(waits).toEqual([]);
    });
  });
});
