import { hostname } from 'node:os';
import { setTimeout as sleep } from 'node:timers/promises';
import { eventually } from '../../support/eventually';
import { closedLocksIn, describeOnSql, query } from '../../support/sql-locks';
import { outcome, lockRequest } from '../../support/typeorm/lock-bench';
import type { LockLostError } from '../../../libs/lock/src/contracts/lock-error';
import {
  HELD_AT_LEAST,
  type LockStrategy,
  type StrategyLease,
} from '../../../libs/lock/src/contracts/lock-strategy';

const TABLE = 'distributed_lock_lease';
const [TAKE, RENEW, RELEASE] = [/INSERT INTO/, /SET expires_at = greatest/, /owner = '' WHERE/];
const ONCE = { waitTime: 0 };
const DAY = 86_400_000;

const keys = (count: number): string[] => Array.from({ length: count }, (_, index) => `job:${index}`);

async function tokenOf(lock: LockStrategy, key = 'job'): Promise<number> {
  const lease = await lock.acquire(lockRequest(key));
  await lease.release();
  return Number(lease.token);
}

describeOnSql('sqlLock', (scene) => {
  const open = (options = {}) => scene.locks.open({ url: scene.url, ...options });
  const names = async (): Promise<unknown[]> =>
    (await query(scene.url, `SELECT name FROM ${TABLE} ORDER BY name`)).map(({ name }) => name);

  describe('round trips', () => {
    it('are two for a free lock, whether its row exists or not', async () => {
      const proxy = await scene.openProxy();
      const lock = await open({ url: proxy.url });
      proxy.sent.length = 0;
      await tokenOf(lock);
      await tokenOf(lock);
      expect(proxy.sent.map((sent) => TAKE.test(sent))).toEqual([true, false, true, false]);
    });

    it('are shared by 1,000 held locks, which are renewed beside 1,000 waiters', async () => {
      const proxy = await scene.openProxy();
      const [lock, other] = [
        await open({ url: proxy.url, timeout: 60_000 }),
        await open({ timeout: 60_000 }),
      ];
      const foreign = keys(1_000).map((key) => `foreign:${key}`);
      await Promise.all(foreign.map((key) => other.acquire(lockRequest(key, { ttl: 600_000 }))));
      const waits = foreign.map((key) => outcome(lock.acquire(lockRequest(key, { waitTime: Infinity }))));
      const leases = await Promise.all(
        keys(1_000).map((key) => lock.acquire(lockRequest(key, { ttl: 12_000 }))),
      );
      const ends = leases.map(({ remaining }) => performance.now() + remaining);
      await eventually('all are renewed', () =>
        leases.every(({ remaining }, index) => performance.now() + remaining > Number(ends[index]) + 1_000),
      );
      expect(proxy.opened).toBe(2);
      expect(proxy.sent.filter((sent) => RENEW.test(sent)).length).toBeLessThan(500);
      await lock.close();
      expect(new Set(await Promise.all(waits))).toEqual(new Set(['LOCK_SHUTDOWN']));
    });

    it('give each of several processes the right answer when they take the same keys together', async () => {
      const locks = await Promise.all([open(), open(), open()]);
      for (let round = 0; round < 3; round += 1) {
        const taken = await Promise.all(
          locks.flatMap((lock, index) =>
            (index === 1 ? keys(300).reverse() : keys(300)).map((key) =>
              lock
                .acquire(lockRequest(key, { ...ONCE, ttl: 60_000 }))
                .catch((error: { code: string }) => error.code),
            ),
          ),
        );
        const leases = taken.filter((lease) => typeof lease !== 'string');
        expect(new Set(taken.filter((code) => typeof code === 'string'))).toEqual(new Set(['LOCK_BUSY']));
        expect(leases.map(({ key }) => key).sort()).toEqual(keys(300).sort());
        await Promise.all(leases.map((lease) => lease.release()));
      }
    });

    it('keep the durations of locks apart that share a statement', async () => {
      const lock = await open();
      const requests = keys(4).map((key, index) =>
        lockRequest(key, { holdAtLeast: (index % 2) * index * DAY }),
      );
      const leases = await Promise.all(requests.map((request) => lock.acquire(request)));
      await Promise.all(leases.map((lease) => lease.release()));
      const states = await Promise.all(keys(4).map((key) => lock.inspect(key)));
      const days = states.map(({ holders }) =>
        holders.map(({ remaining = 0 }) => Math.round(remaining / DAY)),
      );
      expect(days).toEqual([[], [1], [], [3]]);
    });
  });

  describe('waiters', () => {
    it('get the lock next, though its holder takes it again at once', async () => {
      const [greedy, patient] = [await open(), await open({ retryDelay: 5_000 })];
      const held = await greedy.acquire(lockRequest('job'));
      const waiting = patient.acquire(lockRequest('job', { waitTime: 60_000 }));
      await eventually('it is next', async () => (await greedy.inspect('job')).waiters.length === 1);
      await held.release();
      const again = greedy.acquire(lockRequest('job', { waitTime: 60_000 }));
      const lease = await Promise.race([waiting, again]);
      await lease.release();
      expect(lease).toBe(await waiting);
      await again;
    });

    it('of every process are served while all want the lock all the time', async () => {
      const locks = await Promise.all([open({ retryDelay: 1 }), open(), open({ retryDelay: 100 })]);
      const turns = [0, 0, 0];
      const work = async (lock: LockStrategy, index: number): Promise<void> => {
        while (Math.min(...turns) < 10) {
          const lease = await lock.acquire(lockRequest('job', { waitTime: 30_000 }));
          turns[index] += 1;
          await sleep(2);
          await lease.release();
        }
      };
      await Promise.all([...locks, locks[0], locks[0]].map((lock) => work(lock, locks.indexOf(lock))));
      expect(Math.min(...turns)).toBeGreaterThanOrEqual(10);
    });

    it('that are gone make no call busy', async () => {
      const [lock, gone] = [await open(), await open({ retryDelay: 500 })];
      const held = await lock.acquire(lockRequest('job'));
      const waiting = outcome(gone.acquire(lockRequest('job')));
      await eventually('it is next', async () => (await lock.inspect('job')).waiters.length === 1);
      await gone.close();
      await held.release();
      expect([await waiting, await outcome(lock.acquire(lockRequest('job', ONCE)))]).toEqual([
        'LOCK_SHUTDOWN',
        'fine',
      ]);
    });

    it('are not busy behind a release that is on its way', async () => {
      const lock = await open();
      const released = (await lock.acquire(lockRequest('job'))).release();
      expect(await outcome(lock.acquire(lockRequest('job', ONCE)))).toBe('fine');
      await released;
    });
  });

  describe('tokens', () => {
    it('rise when the row is lost, and when the clock was set back', async () => {
      const lock = await open();
      const first = await tokenOf(lock);
      await query(scene.url, `DELETE FROM ${TABLE}`);
      const second = await tokenOf(lock);
      expect(second).toBeGreaterThan(first);
      await query(scene.url, `UPDATE ${TABLE} SET token = token + ${DAY}000`);
      expect(await tokenOf(await open())).toBe(second + DAY * 1_000 + 1);
    });
  });

  describe('the purge', () => {
    const age = `UPDATE ${TABLE} SET token = token - ${DAY}000`;

    it('deletes old free rows at the start, and none that is closed or new', async () => {
      const lock = await open();
      await tokenOf(lock, 'old');
      await lock.acquire(lockRequest('held', { ttl: 60_000 }));
      await (await lock.acquire(lockRequest('kept', { holdAtLeast: 24 * DAY }))).release();
      await query(scene.url, age);
      await tokenOf(lock, 'new');
      await open();
      expect(await names()).toEqual(['held', 'kept', 'new']);
    });

    it('keeps pace with thousands of new keys per minute', async () => {
      const setInterval = jest.spyOn(globalThis, 'setInterval');
      const lock = await open({ timeout: 60_000 });
      const [purge] = setInterval.mock.calls.find(([, interval]) => interval === 60_000) ?? [];
      setInterval.mockRestore();
      await Promise.all(
        keys(2_000).map((key) => lock.acquire(lockRequest(key, { ttl: 60_000 })).then((l) => l.release())),
      );
      await query(scene.url, `${age} WHERE name <> 'job:7'`);
      (purge as () => void)();
      await eventually('the old rows are gone', async () => (await names()).length === 1);
      expect(await names()).toEqual(['job:7']);
    });
  });

  describe('a lost reply', () => {
    it.each([
      ['take', TAKE],
      ['renewal', RENEW],
      ['release', RELEASE],
    ])('to a %s goes unnoticed', async (_, statement) => {
      const proxy = await scene.openProxy();
      const lock = await open({ url: proxy.url, timeout: 60_000 });
      proxy.cause('lose the reply', statement);
      const lease = await lock.acquire(lockRequest('job', ONCE));
      await lease.extend(60_000);
      expect((await lock.inspect('job')).holders).toMatchObject([{ token: lease.token }]);
      await lease.release();
      expect([proxy.pending, await closedLocksIn(scene.url)]).toEqual([0, []]);
    });

    it.each([
      ['its take', TAKE, 2],
      ['its holdAtLeast', RENEW, Infinity],
    ])('to %s leaves no lock behind a call that fails', async (_, statement, times) => {
      const proxy = await scene.openProxy();
      const lock = await open({ url: proxy.url, timeout: 60_000 });
      proxy.cause('lose the reply', statement, times);
      const request = lockRequest('job', { ...ONCE, ttl: 600_000, holdAtLeast: DAY });
      expect(await outcome(lock.acquire(request))).toBe('LOCK_UNAVAILABLE');
      await eventually('it is undone', async () => (await closedLocksIn(scene.url)).length === 0);
      expect(await names()).toEqual(['job']);
    });

    it('to a take does not make a waiter wait for itself', async () => {
      const proxy = await scene.openProxy();
      const lock = await open({ url: proxy.url });
      proxy.cause('lose the reply', TAKE, 2);
      expect(await outcome(lock.acquire(lockRequest('job', { ttl: 600_000 })))).toBe('fine');
    });
  });

  describe('a statement that arrives late', () => {
    it('keeps the token of its holder if it is a take', async () => {
      const proxy = await scene.openProxy();
      const lock = await open({ url: proxy.url, timeout: 60_000 });
      proxy.cause('delay', TAKE);
      const lease = await lock.acquire(lockRequest('job'));
      await lease.extend(DAY);
      await proxy.deliver();
      const [holder] = (await lock.inspect('job')).holders;
      expect(holder?.token).toBe(lease.token);
      expect(holder?.remaining).toBeGreaterThan(DAY / 2);
    });

    it('leaves the next holder alone if it is a release, which is repeated meanwhile', async () => {
      const proxy = await scene.openProxy();
      const [lock, other] = [await open({ url: proxy.url, timeout: 60_000 }), await open()];
      const lease = await lock.acquire(lockRequest('job', { ttl: 600_000 }));
      proxy.cause('delay', RELEASE, 2);
      expect(await outcome(lease.release())).toBe('LOCK_UNAVAILABLE');
      const next = await other.acquire(lockRequest('job'));
      await proxy.deliver();
      expect((await other.inspect('job')).holders).toMatchObject([{ token: next.token }]);
    });
  });

  it('renews on its other connection when one falls silent', async () => {
    const proxy = await scene.openProxy();
    const lock = await open({ url: proxy.url, timeout: 600_000 });
    const lease = await lock.acquire(lockRequest('job'));
    proxy.cause('fall silent', RENEW);
    await lease.extend(DAY);
    expect([proxy.pending, lease.remaining > DAY / 2]).toEqual([0, true]);
  });

  it('tells only the holder whose row is gone, of those that renew together', async () => {
    const lock = await open();
    const leases = await Promise.all(keys(4).map((key) => lock.acquire(lockRequest(key))));
    await query(scene.url, `DELETE FROM ${TABLE} WHERE name = 'job:2'`);
    const outcomes = await Promise.all(leases.map((lease) => outcome(lease.extend(DAY))));
    expect(outcomes).toEqual(['fine', 'fine', 'LOCK_LOST', 'fine']);
  });

  it('keeps leases and holdAtLeast through a crash of the database', async () => {
    const [lock, other] = [await open(), await open()];
    const lease = await lock.acquire(lockRequest('job', { ttl: 600_000 }));
    await lock.acquire(lockRequest('tick', { holdAtLeast: DAY }));
    // These servers write their log once a second. DDL writes it at once.
    await query(scene.url, 'CREATE TABLE flushed (id int)');
    await scene.server.kill();
    await scene.server.restart();
    expect(await outcome(other.acquire(lockRequest('job', ONCE)))).toBe('LOCK_BUSY');
    expect((await other.inspect('tick')).holders[0]?.remaining).toBeGreaterThan(DAY / 2);
    await lease.release();
    expect(await tokenOf(other)).toBeGreaterThan(Number(lease.token));
  });

  describe('a holder that another process has released', () => {
    const FORCED = 'it was released by force';
    const LONG = { ttl: 600_000 };
    const reasonOf = (lease: StrategyLease): Promise<string | void> =>
      lease.extend(2 * DAY).catch((error: LockLostError) => error.reason);

    it('learns why, though others have held the lock since', async () => {
      const [lock, operator] = [await open(), await open()];
      const lease = await lock.acquire(lockRequest('job', LONG));
      await operator.forceRelease('job');
      await tokenOf(operator);
      const next = await operator.acquire(lockRequest('job', LONG));
      expect(await reasonOf(lease)).toBe(FORCED);
      expect(lease.signal.reason).toMatchObject({ code: 'LOCK_LOST', key: 'job', strategy: 'sql' });
      expect(await operator.list({ limit: 10 })).toMatchObject([{ holders: [{ token: next.token }] }]);
    });

    it('is told apart from holders that lost their row', async () => {
      const [lock, operator] = [await open(), await open()];
      await lock.acquire(lockRequest('job:1', LONG));
      await lock.forceRelease('job:1');
      const leases = await Promise.all(keys(4).map((key) => lock.acquire(lockRequest(key, LONG))));
      await operator.forceRelease('job:2');
      await query(scene.url, `UPDATE ${TABLE} SET owner = '' WHERE name = 'job:1'`);
      expect(await Promise.all(leases.map(reasonOf))).toEqual([
        undefined,
        expect.stringContaining('the store no longer has it'),
        FORCED,
        undefined,
      ]);
    });

    it('learns why when the reply to the operator is lost', async () => {
      const proxy = await scene.openProxy();
      const [lock, operator] = [await open(), await open({ url: proxy.url, timeout: 60_000 })];
      const lease = await lock.acquire(lockRequest('job', LONG));
      proxy.cause('lose the reply', /INSERT INTO/);
      expect(await operator.forceRelease('job')).toBe(true);
      expect([proxy.pending, await reasonOf(lease)]).toEqual([0, FORCED]);
    });

    it('keeps the lock when the release of an earlier token is repeated', async () => {
      const proxy = await scene.openProxy();
      const [lock, operator] = [await open(), await open({ url: proxy.url, timeout: 60_000 })];
      const { token = 0 } = await lock.acquire(lockRequest('job', LONG));
      proxy.cause('lose the reply', /UPDATE[^]*expires_at = 0/);
      expect(await operator.forceReleaseByToken?.('job', token)).toBe(true);
      const next = await operator.acquire(lockRequest('job', LONG));
      expect(await operator.forceReleaseByToken?.('job', token)).toBe(false);
      expect([proxy.pending, await reasonOf(next)]).toEqual([0, undefined]);
    });

    it('learns why until its lease would have ended, then no row remains', async () => {
      const [lock, operator] = [await open(), await open()];
      const lease = await lock.acquire(lockRequest('job', { ttl: DAY }));
      await operator.forceRelease('job');
      const purgeAfter = async (time: number): Promise<void> => {
        await query(scene.url, `UPDATE ${TABLE} SET token = token - ${time}000`);
        await open();
      };
      await purgeAfter(DAY / 2);
      expect(await reasonOf(lease)).toBe(FORCED);
      await purgeAfter(DAY);
      expect(await names()).toEqual([]);
    });
  });

  describe('for people', () => {
    it('lists the holders of all processes, with names, tokens and times', async () => {
      const [one, other, watcher] = [await open(), await open(), await open()];
      await (await one.acquire(lockRequest('tick', { holdAtLeast: DAY }))).release();
      await tokenOf(one, 'free');
      const leases = [
        await one.acquire(lockRequest('job:Ä 100%')),
        await other.acquire(lockRequest("job:it's")),
      ];
      await query(scene.url, `UPDATE ${TABLE} SET taken_at = taken_at - 3600000 WHERE name LIKE '%100%'`);
      const locks = await watcher.list({ limit: 10 });
      expect(locks.map(({ key }) => key)).toEqual(['job:Ä 100%', "job:it's", 'tick']);
      const holders = locks.flatMap(({ holders }) => holders);
      expect(holders.map(({ token }) => token)).toEqual([...leases.map(({ token }) => token), undefined]);
      expect(holders.map(({ heldFor = 0 }) => Math.floor(heldFor / 3_600_000))).toEqual([1, 0, 0]);
      expect(holders[0]?.name).toContain(`process ${process.pid} on ${hostname()}`);
      expect(new Set(holders.map(({ name }) => name)).size).toBe(3);
      expect(holders[2]?.name).toBe(HELD_AT_LEAST.name);
      await expect(watcher.acquire(lockRequest("job:it's", ONCE))).rejects.toMatchObject({
        holder: holders[1]?.name,
      });

      const found = async (search: string, limit = 10): Promise<string[]> =>
        (await watcher.list({ search, limit })).map(({ key }) => key);
      expect(await found('JOB:ä')).toEqual(['job:Ä 100%']);
      expect([await found('%'), await found("'"), await found('25')]).toEqual([
        ['job:Ä 100%'],
        ["job:it's"],
        [],
      ]);
      expect([await found('', 1), await found('job', 1)]).toEqual([['job:Ä 100%'], ['job:Ä 100%']]);
    });

    it('releases by force only the holder with the token, and ends a holdAtLeast', async () => {
      const [lock, operator] = [await open(), await open()];
      const { token = 0 } = await lock.acquire(lockRequest('job', { holdAtLeast: DAY }));
      expect(await operator.forceRelease('job', token - 1)).toBe(false);
      expect(await outcome(operator.acquire(lockRequest('job', ONCE)))).toBe('LOCK_BUSY');
      expect(await operator.forceRelease('job', token)).toBe(true);
      await lock.close();
      expect(await tokenOf(operator)).toBeGreaterThan(token);
    });
  });
});
