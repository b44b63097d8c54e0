import { readFileSync } from 'node:fs';
import type { Readable } from 'node:stream';
import { type DataSource, EntitySchema, type TransactionCommitEvent } from 'typeorm';
import { compiledWorker } from '../../support/compiled-worker';
import { eventually } from '../../support/eventually';
import { describeOnDatabases, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { repeatCancellations } from '../../support/typeorm/repeat-cancellations';
import { Order, Stock } from '../../support/typeorm/stock.entity';
import { beforeTimer } from '../../support/before-timer';
import type {
  LockRequest,
  LockStrategy,
  StrategyLease,
} from '../../../libs/lock/src/contracts/lock-strategy';
import { lockIdentity } from '../../../libs/lock/src/sql/lock-table';
import { Arena } from '../../../libs/lock/src/testing/strategy-contract/test-arena';
import { typeormLock } from '../../../libs/lock/src/data-layers/typeorm/lock/typeorm-lock';
import { needsLinux, notRun } from '../../support/not-run';

const resources = { stock: Stock };

const NoTable = new EntitySchema<{ readonly id: number }>({
  name: 'NoTable',
  columns: { id: { type: 'int', primary: true } },
});

/** How many connections to this port Linux checks after ten silent seconds. */
function checkedConnections(port: number): number {
  const server = port.toString(16).toUpperCase().padStart(4, '0');
  // Columns: number, local and remote address, state, queues, then the timer (02: keep-alive) and when it ends (1/100 s).
  const timers = readFileSync('/proc/net/tcp', 'utf8').matchAll(
    new RegExp(`^ *\\d+: \\S+ \\w+:${server} 01 \\S+ 02:(\\w+)`, 'gm'),
  );
  return [...timers].filter(([, left]) => parseInt(left ?? '', 16) <= 1_000).length;
}

describeOnDatabases('faults under typeormLock', (bench, isPostgres) => {
  beforeAll(async () => {
    await bench.dataSource.getRepository(Stock).insert([
      { id: 1, sku: 'chair', quantity: 10 },
      { id: 2, sku: 'table', quantity: 10 },
    ]);
  });

  beforeEach(() => bench.dataSource.query('DELETE FROM stock_order'));

  const ordersOutside = (): Promise<number> => bench.dataSource.getRepository(Order).count();

  /** The server's number for the connection that the lease's transaction is on. */
  async function sessionOf(lease: StrategyLease, dataSource: DataSource): Promise<number> {
    const sql = isPostgres ? 'SELECT pg_backend_pid() AS id' : 'SELECT CONNECTION_ID() AS id';
    const rows = await lease.transaction?.run(() => dataSource.query<{ id: number }[]>(sql));
    return Number(rows?.[0]?.id);
  }

  const waitingSessions = () => bench.waitingSessions('FOR UPDATE( /[*].*/)?$');

  async function acquireAndRelease(strategy: LockStrategy, request: LockRequest): Promise<void> {
    await (await strategy.acquire(request)).release();
  }

  async function endSession(id: number): Promise<void> {
    await bench.dataSource.query(isPostgres ? `SELECT pg_terminate_backend(${id})` : `KILL CONNECTION ${id}`);
  }

  describe('a connection that ends under the method', () => {
    it('aborts the signal, fails its queries and its commit, and leaves a working pool', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      const strategy = bench.strategy({ resources }, dataSource);
      const lease = await strategy.acquire(lockRequest('stock:1'));
      await lease.transaction?.run(() => dataSource.getRepository(Order).insert({ buyer: 'a' }));
      await endSession(await sessionOf(lease, dataSource));
      await eventually('the signal aborts', () => lease.signal.aborted);
      expect(lease.signal.reason).toMatchObject({ code: 'LOCK_LOST', key: 'stock:1' });
      expect(lease.remaining).toBe(0);
      const query = lease.transaction?.run(() => dataSource.getRepository(Order).insert({ buyer: 'b' }));
      expect(await outcome(query ?? Promise.resolve())).toBe('LOCK_LOST');
      expect(await outcome(lease.extend(1_000))).toBe('LOCK_LOST');
      expect(await outcome(lease.transaction?.commit() ?? Promise.resolve())).toBe('LOCK_LOST');
      await lease.release();
      expect(await ordersOutside()).toBe(0);
      const next = await strategy.acquire(lockRequest('stock:1'));
      expect(await next.transaction?.run(() => dataSource.getRepository(Stock).countBy({ id: 1 }))).toBe(1);
      await next.release();
    });

    it.each([1_000, 60_000])('rejects an extension by %i ms', async (duration) => {
      const dataSource = await bench.openDataSource({ poolSize: 2 });
      const strategy = bench.strategy({}, dataSource);
      const outcomes: string[] = [];
      for (let round = 0; round < 5; round += 1) {
        const lease = await strategy.acquire(lockRequest('extended'));
        await endSession(await sessionOf(lease, dataSource));
        outcomes.push(await outcome(lease.extend(duration)));
        await lease.release();
      }
      expect(outcomes).toEqual(Array(5).fill('LOCK_LOST'));
    });

    it('lets a reader of a stream extend the lock', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 2 });
      const lease = await bench.strategy({ resources }, dataSource).acquire(lockRequest('extended'));
      await lease.transaction?.run(async () => {
        const stream = await dataSource.getRepository(Stock).createQueryBuilder().stream();
        expect(await outcome(lease.extend(60_000))).toBe('fine');
        (stream as Readable).resume();
      });
      await eventually('the server knows', () => lease.remaining > 50_000);
      await lease.release();
    });

    it.each([
      { when: 'before its holder releases', isStreaming: false },
      { when: 'while its holder reads a stream', isStreaming: true },
    ])('makes room for other locks $when', async ({ isStreaming }) => {
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      const strategy = bench.strategy({ maxConnections: 1 }, dataSource);
      const lease = await strategy.acquire(lockRequest('lost'));
      const session = await sessionOf(lease, dataSource);
      await lease.transaction?.run(async () => {
        if (!isStreaming) return;
        const stream = await dataSource.getRepository(Stock).createQueryBuilder().stream();
        stream.on('error', () => undefined);
      });
      await endSession(session);
      await eventually('the signal aborts', () => lease.signal.aborted);
      const next = await strategy.acquire(lockRequest('next', { waitTime: 2_000 }));
      await next.release();
      await lease.release();
    });

    it('rejects the running query', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      const lease = await bench.strategy({}, dataSource).acquire(lockRequest('busy'));
      const session = await sessionOf(lease, dataSource);
      const sleep = isPostgres ? 'SELECT pg_sleep(30)' : 'SELECT SLEEP(30)';
      const query = lease.transaction?.run(() => dataSource.query(sleep));
      const ended = expect(query).rejects.toThrow();
      await endSession(session);
      await ended;
      await eventually('the signal aborts', () => lease.signal.aborted);
      await lease.release();
      expect(await dataSource.query('SELECT 1 AS one')).toHaveLength(1);
    });

    it('rejects the reader of a stream', async () => {
      const dataSource = await bench.openDataSource();
      const lease = await bench.strategy({}, dataSource).acquire(lockRequest('read'));
      const session = await sessionOf(lease, dataSource);
      const series = bench.series(300);
      const reading = lease.transaction?.run(async () => {
        const runner = dataSource.createQueryRunner();
        const stream = (await runner.stream(`SELECT repeat('x', 100000) FROM ${series}`)) as Readable;
        let rows = 0;
        for await (const row of stream) {
          rows += row === undefined ? 0 : 1;
          if (rows === 1) await endSession(session);
        }
      });
      expect(await outcome(reading ?? Promise.resolve())).not.toBe('fine');
      await eventually('the signal aborts', () => lease.signal.aborted);
      await lease.release();
    });

    it('lets a waiter go on waiting on another connection', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 2 });
      const holder = await bench.strategy().acquire(lockRequest('waited'));
      const waiting = outcome(bench.strategy({}, dataSource).acquire(lockRequest('waited')));
      const sessions = isPostgres
        ? "SELECT pid AS id FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE datname = current_database() AND locktype = 'advisory' AND NOT granted"
        : "SELECT ID AS id FROM information_schema.PROCESSLIST WHERE DB = DATABASE() AND INFO LIKE 'SELECT%held_until%FOR UPDATE%' AND INFO NOT REGEXP 'SKIP|NOWAIT'";
      let session: number | undefined;
      await eventually('it waits in the database', async () => {
        [session] = (await bench.dataSource.query<{ id: number }[]>(sessions)).map(({ id }) => Number(id));
        return session !== undefined;
      });
      await endSession(Number(session));
      expect(holder.signal.aborted).toBe(false);
      await holder.release();
      expect(await waiting).toBe('fine');
      expect(await dataSource.query('SELECT 1 AS one')).toHaveLength(1);
    });
  });

  it('grants the lock of a killed process at once, before its ttl ends', async () => {
    const arena = new Arena({
      name: 'typeormLock',
      traits: { scope: 'shared', order: 'process', fencing: true },
      create: () => typeormLock(),
      worker: {
        file: compiledWorker(require.resolve('test/contract/typeorm.worker')),
        env: () => ({ LOCK_DATABASE_URL: bench.server.url }),
      },
    });
    const [holder] = await arena.processContenders(1);
    const grant = await holder.acquire('killed', { ttl: 600_000 });
    const waiting = bench.strategy().acquire(lockRequest('killed', { waitTime: 30_000 }));
    await eventually('the next one waits', async () => (await waitingSessions()) > 0);
    await holder.kill();
    const lease = await beforeTimer(5_000, waiting);
    expect(lease.token).toBeGreaterThan(grant.token ?? Infinity);
    await lease.release();
    await arena.close();
  });

  describe('a lock', () => {
    it('is renewed while the holder does other work for three times its ttl', async () => {
      const ttl = 1_000;
      const strategy = bench.strategy({ resources });
      const lease = await strategy.acquire(lockRequest('stock:1', { ttl }));
      const other = bench.strategy({ resources }, await bench.openDataSource());
      expect(await outcome(other.acquire(lockRequest('stock:1', { waitTime: 3 * ttl })))).toBe('LOCK_BUSY');
      expect(lease.signal.aborted).toBe(false);
      expect(lease.remaining).toBeGreaterThan(0);
      await lease.transaction?.run(() => bench.dataSource.getRepository(Order).insert({ buyer: 'a' }));
      await lease.transaction?.commit();
      await lease.release();
      expect(await ordersOutside()).toBe(1);
    });

    it('is known to be lost at once after the event loop was blocked for its ttl', async () => {
      const lease = await bench.strategy().acquire(lockRequest('blocked', { ttl: 1_500 }));
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_600);
      expect(lease.isLost).toBe(true);
      expect(lease.signal.reason).toMatchObject({ code: 'LOCK_LOST', key: 'blocked' });
    });

    it.each([
      { state: 'free', expected: 'fine' },
      { state: 'held', expected: 'LOCK_BUSY' },
    ])('is never called unavailable after a blocked event loop ($state)', async ({ state, expected }) => {
      const dataSource = await bench.openDataSource();
      const strategy = bench.strategy({}, dataSource);
      await acquireAndRelease(strategy, lockRequest('other')); // opens the connection
      if (state === 'held') await bench.strategy().acquire(lockRequest('late'));
      jest.spyOn(dataSource.logger, 'logQuery').mockImplementationOnce(() => {
        // The query is sent first.
        process.nextTick(() => {
          const until = performance.now() + 1_500;
          while (performance.now() < until);
        });
      });
      expect(await outcome(strategy.acquire(lockRequest('late', { waitTime: 0 })))).toBe(expected);
    });

    it('ends when a query fails on PostgreSQL, and aborts the signal', async () => {
      const dataSource = await bench.openDataSource();
      const lease = await bench.strategy({}, dataSource).acquire(lockRequest('failed', { ttl: 1_000 }));
      await lease.transaction?.run(() => outcome(dataSource.query('SELECT * FROM no_such_table')));
      expect(lease.signal.aborted).toBe(isPostgres);
      const next = await outcome(bench.strategy().acquire(lockRequest('failed', { waitTime: 500 })));
      expect(next).toBe(isPostgres ? 'fine' : 'LOCK_BUSY');
      const committed = await outcome(lease.transaction?.commit() ?? Promise.resolve());
      expect(committed).toBe(isPostgres ? 'LOCK_LOST' : 'fine');
      await lease.release();
      expect(await dataSource.query('SELECT 1 AS one')).toHaveLength(1);
    });

    it('ends when a query fails on PostgreSQL, and frees the connection', async () => {
      if (!isPostgres) notRun('Applies to PostgreSQL only.');
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      const strategy = bench.strategy({ maxConnections: 1 }, dataSource);
      const lease = await strategy.acquire(lockRequest('failed'));
      const session = await sessionOf(lease, dataSource);
      await lease.transaction?.run(() => outcome(dataSource.query('SELECT * FROM no_such_table')));
      const next = await strategy.acquire(lockRequest('next', { waitTime: 2_000 }));
      expect(await sessionOf(next, dataSource)).toBe(session);
      expect(await outcome(lease.transaction?.commit() ?? Promise.resolve())).toBe('LOCK_LOST');
      await lease.release();
      expect(next.signal.aborted).toBe(false);
      await next.transaction?.commit();
      await next.release();
    });

    it('ends when an un-awaited query fails during the commit', async () => {
      const dataSource = await bench.openDataSource();
      const lease = await bench.strategy({}, dataSource).acquire(lockRequest('left-behind'));
      const other = bench.dataSource.createQueryRunner();
      await other.query('BEGIN');
      // The heavier of the two, so that MariaDB rolls the lease's transaction back, and not this one.
      for (let order = 0; order < 30; order += 1) {
        await other.query("INSERT INTO stock_order (buyer) VALUES ('other')");
      }
      await other.query('UPDATE stock SET quantity = quantity WHERE id = 2');
      const stocks = dataSource.getRepository(Stock);
      const fails = isPostgres
        ? "DO $$ BEGIN PERFORM 1 FROM stock WHERE id = 2 FOR UPDATE; RAISE EXCEPTION 'left behind'; END $$"
        : 'UPDATE stock SET quantity = 98 WHERE id = 2';
      const left: Promise<string>[] = [];
      await lease.transaction?.run(async () => {
        await stocks.update(1, { quantity: 99 });
        left.push(outcome(dataSource.query(fails)));
        await bench.untilWaiting('quantity = 98');
      });
      const committed = outcome(lease.transaction?.commit() ?? Promise.resolve());
      await other.query(isPostgres ? 'ROLLBACK' : 'UPDATE stock SET quantity = quantity + 0 WHERE id = 1');
      expect(await committed).toBe('LOCK_LOST');
      expect(lease.signal.aborted).toBe(true);
      expect(await left[0]).not.toBe('fine');
      await other.query('ROLLBACK');
      await other.release();
      await lease.release();
      expect(await stocks.findOneBy({ id: 1 })).toMatchObject({ quantity: 10 });
    });

    it('goes on when a query fails in a nested transaction', async () => {
      const dataSource = await bench.openDataSource();
      const lease = await bench
        .strategy({}, dataSource)
        .acquire(lockRequest('nested-failed', { ttl: 3_000 }));
      const nested = lease.transaction?.run(() =>
        dataSource.transaction((manager) => manager.query('SELECT * FROM no_such_table')),
      );
      await expect(nested).rejects.toThrow('no_such_table');
      const other = bench.strategy();
      expect(await outcome(other.acquire(lockRequest('nested-failed', { waitTime: 4_000 })))).toBe(
        'LOCK_BUSY',
      );
      expect(lease.signal.aborted).toBe(false);
      await lease.transaction?.commit();
      await lease.release();
    });

    it('can be extended', async () => {
      const lease = await bench.strategy().acquire(lockRequest('longer', { ttl: 2_000 }));
      await lease.extend(60_000);
      expect(lease.remaining).toBeGreaterThan(50_000);
      await lease.extend(1_000);
      expect(lease.remaining).toBeGreaterThan(50_000);
      await lease.release();
      expect(lease.remaining).toBe(0);
      expect(await outcome(lease.extend(1_000))).toBe('LOCK_NOT_OWNED');
    });
  });

  describe('a paused server', () => {
    it('makes calls unavailable and ends the lock until it resumes', async () => {
      bench.needsOwnServer();
      const dataSource = await bench.openDataSource({ poolSize: 4 });
      const strategy = bench.strategy({}, dataSource);
      const lease = await strategy.acquire(lockRequest('frozen', { ttl: 1_000 }));
      bench.server.pause();
      try {
        const fail = async () => {
          expect(await outcome(strategy.acquire(lockRequest('other', { waitTime: 300 })))).toBe(
            'LOCK_UNAVAILABLE',
          );
          expect(await outcome(strategy.acquire(lockRequest('other', { waitTime: 0 })))).toBe(
            'LOCK_UNAVAILABLE',
          );
          await eventually('the signal aborts', () => lease.signal.aborted);
        };
        await beforeTimer(5_000, fail());
        expect(lease.signal.reason).toMatchObject({ code: 'LOCK_LOST' });
        await lease.release();
      } finally {
        bench.server.resume();
      }
      const next = await strategy.acquire(lockRequest('frozen'));
      await next.release();
      expect(await dataSource.query('SELECT 1 AS one')).toHaveLength(1);
    });
  });

  describe('a crashed server', () => {
    it('ends the lock, and is used again after its restart', async () => {
      bench.needsOwnServer();
      const dataSource = await bench.openDataSource({ poolSize: 4 });
      const strategy = bench.strategy({}, dataSource);
      const lease = await strategy.acquire(lockRequest('dies'));
      const waiting = [1, 2, 3].map(() => outcome(strategy.acquire(lockRequest('dies'))));
      await eventually('they wait', async () => (await strategy.inspect?.('dies'))?.waiters.length === 3);
      await bench.server.kill();
      await eventually('the signal aborts', () => lease.signal.aborted);
      expect(await Promise.all(waiting)).toEqual(Array(3).fill('LOCK_UNAVAILABLE'));
      expect(await outcome(strategy.acquire(lockRequest('dies')))).toBe('LOCK_UNAVAILABLE');
      await lease.release();
      await bench.server.restart();
      const next = await strategy.acquire(lockRequest('dies'));
      await next.release();
    });

    it('never repeats a token, though its sequence forgets the last ones', async () => {
      bench.needsOwnServer();
      if (isPostgres) await bench.dataSource.query('CHECKPOINT');
      const strategy = bench.strategy({}, await bench.openDataSource({ poolSize: 4 }));
      const dead = await strategy.acquire(lockRequest('forgotten'));
      await bench.server.kill();
      await eventually('the signal aborts', () => dead.signal.aborted);
      await dead.release();
      await bench.server.restart();
      const next = await strategy.acquire(lockRequest('forgotten'));
      expect(next.token).toBeGreaterThan(Number(dead.token));
      await next.release();
    });
  });

  it('lets the system check the connection of a call that waits for ever', async () => {
    const lease = await bench.strategy().acquire(lockRequest('silent'));
    const other = bench.strategy({}, await bench.openDataSource());
    needsLinux('the test reads /proc');
    bench.needsOwnServer();
    const before = checkedConnections(bench.server.port);
    const waiting = other.acquire(lockRequest('silent', { waitTime: Infinity }));
    await eventually(
      'its connection is checked',
      () => checkedConnections(bench.server.port) > before,
      5_000,
    );
    await lease.release();
    await (await waiting).release();
  });

  describe('a pool without a free connection', () => {
    it('fails calls as unavailable, and gets late connections back', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      const strategy = bench.strategy({}, dataSource);
      await strategy.connect?.();
      for (let round = 0; round < 3; round += 1) {
        const runner = dataSource.createQueryRunner();
        await runner.connect();
        const late = strategy.acquire(lockRequest('late', { waitTime: 50 }));
        await expect(late).rejects.toMatchObject({ code: 'LOCK_UNAVAILABLE', key: 'late' });
        await runner.release();
        const lease = await strategy.acquire(lockRequest('late'));
        await lease.release();
      }
    });

    it('fails calls as unavailable, those behind other calls too', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      const strategy = bench.strategy({ maxConnections: 1, connectTimeout: 100 }, dataSource);
      await strategy.connect?.();
      const runner = dataSource.createQueryRunner();
      await runner.connect();
      const calls = ['a', 'b', 'c'].map((key) =>
        outcome(strategy.acquire(lockRequest(key, { waitTime: 0 }))),
      );
      expect(await Promise.all(calls)).toEqual(Array(3).fill('LOCK_UNAVAILABLE'));
      await runner.release();
    });

    it('fails a call as unavailable when other locks use all connections for locks', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 10 });
      const strategy = bench.strategy({ maxConnections: 2 }, dataSource);
      const leases = [await strategy.acquire(lockRequest('a')), await strategy.acquire(lockRequest('b'))];
      await expect(strategy.acquire(lockRequest('c', { waitTime: 100 }))).rejects.toMatchObject({
        code: 'LOCK_UNAVAILABLE',
        message: expect.stringContaining('maxConnections') as string,
      });
      const third = strategy.acquire(lockRequest('c'));
      await leases[0]?.release();
      await (await third).release();
      await leases[1]?.release();
    });
  });

  it('grants a non-waiting call the lock after a forced release', async () => {
    const strategy = bench.strategy();
    const outcomes: string[] = [];
    for (let round = 0; round < 10; round += 1) {
      const lease = await strategy.acquire(lockRequest('forced'));
      await strategy.forceRelease?.('forced');
      outcomes.push(await outcome(acquireAndRelease(strategy, lockRequest('forced', { waitTime: 0 }))));
      await lease.release();
    }
    expect(outcomes).toEqual(Array(10).fill('fine'));
  });

  describe('an abort', () => {
    const reason = new Error('hung up');

    repeatCancellations();

    it('during the wait in the database leaves holder and pool alone', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 2 });
      const strategy = bench.strategy({}, dataSource);
      const holder = await bench.strategy().acquire(lockRequest('aborted'));
      for (let round = 0; round < 3; round += 1) {
        const abort = new AbortController();
        const waiting = strategy.acquire(lockRequest('aborted', { signal: abort.signal }));
        await eventually('it waits', async () => {
          const seen = await bench.strategy().inspect?.('aborted');
          return (seen?.waiters.length ?? 0) > 0;
        });
        abort.abort(reason);
        await expect(waiting).rejects.toBe(reason);
      }
      await holder.release();
      const next = await strategy.acquire(lockRequest('aborted', { waitTime: 20_000 }));
      await next.release();
    });

    it('during the wait in the database leaves no waiting session behind', async () => {
      const holder = await bench.strategy().acquire(lockRequest('aborted'));
      const strategy = bench.strategy({}, await bench.openDataSource({ poolSize: 2 }));
      for (let call = 0; call < 10; call += 1) {
        const abort = new AbortController();
        const waiting = strategy.acquire(lockRequest('aborted', { waitTime: 60_000, signal: abort.signal }));
        await eventually('it waits in the database', async () => (await waitingSessions()) > 0);
        abort.abort(new Error('gone'));
        expect(await outcome(waiting)).toBe('gone');
        await eventually('no session waits', async () => (await waitingSessions()) === 0);
      }
      await holder.release();
    });

    it('leaves a free lock to a non-waiting call', async () => {
      const strategy = bench.strategy({}, await bench.openDataSource({ poolSize: 4 }));
      const outcomes: string[] = [];
      for (let round = 0; round < 10; round += 1) {
        const holder = await bench.strategy().acquire(lockRequest('aborted'));
        const abort = new AbortController();
        const waiting = outcome(strategy.acquire(lockRequest('aborted', { signal: abort.signal })));
        await eventually('it waits in the database', async () => (await waitingSessions()) > 0);
        abort.abort(reason);
        expect(await waiting).toBe(reason.message);
        await holder.release();
        outcomes.push(
          await outcome(acquireAndRelease(bench.strategy(), lockRequest('aborted', { waitTime: 0 }))),
        );
      }
      expect(outcomes).toEqual(Array(10).fill('fine'));
    });

    it('during the grant leaves the lock to a non-waiting call', async () => {
      const strategy = bench.strategy({}, await bench.openDataSource({ poolSize: 4 }));
      const outcomes: string[] = [];
      for (let round = 0; round < 60; round += 1) {
        const abort = new AbortController();
        const taking = outcome(acquireAndRelease(strategy, lockRequest('granted', { signal: abort.signal })));
        await new Promise((resolve) => setTimeout(resolve, Math.random() * 6));
        abort.abort(reason);
        await taking;
        outcomes.push(
          await outcome(acquireAndRelease(bench.strategy(), lockRequest('granted', { waitTime: 0 }))),
        );
      }
      expect(outcomes).toEqual(Array(60).fill('fine'));
    });

    it('of a nested wait leaves the outer transaction intact', async () => {
      const strategy = bench.strategy({ resources });
      const holder = await bench.strategy({}, await bench.openDataSource()).acquire(lockRequest('nested'));
      const lease = await strategy.acquire(lockRequest('stock:1'));
      await lease.transaction?.run(async () => {
        const abort = new AbortController();
        setTimeout(() => abort.abort(reason), 50);
        const waiting = strategy.acquire(lockRequest('nested', { waitTime: 500, signal: abort.signal }));
        await expect(waiting).rejects.toBe(reason);
        await bench.dataSource.getRepository(Order).insert({ buyer: 'a' });
      });
      await lease.transaction?.commit();
      await lease.release();
      await holder.release();
      expect(await ordersOutside()).toBe(1);
    });

    it('of a nested wait lets the outer transaction be rolled back at once', async () => {
      const strategy = bench.strategy({ resources });
      const holder = await bench.strategy({}, await bench.openDataSource()).acquire(lockRequest('nested'));
      const lease = await strategy.acquire(lockRequest('stock:1'));
      await lease.transaction?.run(async () => {
        const abort = new AbortController();
        const waiting = strategy.acquire(lockRequest('nested', { waitTime: 600_000, signal: abort.signal }));
        setTimeout(() => abort.abort(reason), 50);
        await expect(waiting).rejects.toBe(reason);
      });
      await beforeTimer(10_000, lease.release());
      await holder.release();
    });
  });

  describe('a deadlock', () => {
    it('of two calls with nested locks lets one of them go on', async () => {
      const cross = async (first: string, second: string, both: () => Promise<void>): Promise<string> => {
        const strategy = bench.strategy({}, await bench.openDataSource());
        const lease = await strategy.acquire(lockRequest(first));
        const ended = await lease.transaction?.run(async () => {
          await both();
          return outcome(strategy.acquire(lockRequest(second, { waitTime: 20_000 })));
        });
        await lease.release();
        return ended ?? 'no transaction';
      };
      let here = 0;
      const both = async (): Promise<void> => {
        here += 1;
        await eventually('both have their first', () => here === 2);
      };
      const outcomes = await Promise.all([cross('left', 'right', both), cross('right', 'left', both)]);
      expect(outcomes.sort()).toEqual(['LOCK_BUSY', 'fine']);
    });

    it('before the method has begun is retried', async () => {
      const strategy = bench.strategy({ resources }, await bench.openDataSource());
      // A transaction by hand locks the row first, and then the lock, which typeormLock takes before the row.
      const byHand = bench.dataSource.createQueryRunner();
      await byHand.query('BEGIN');
      await byHand.query('SELECT * FROM stock WHERE id = 2 FOR UPDATE');
      const ours = strategy.acquire(lockRequest('stock:2', { waitTime: 20_000 }));
      await eventually('we wait for the row', async () => {
        const waiting = isPostgres
          ? "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock' AND query LIKE '%FOR NO KEY UPDATE%'"
          : "SELECT 1 FROM information_schema.PROCESSLIST WHERE DB = DATABASE() AND INFO LIKE 'SELECT% 1 %FOR UPDATE%' AND INFO NOT LIKE '%SKIP%'";
        return (await bench.dataSource.query<unknown[]>(waiting)).length > 0;
      });
      const { id } = lockIdentity('stock:2');
      const theirs = isPostgres
        ? `SELECT pg_advisory_xact_lock(x'${id.slice(0, 16)}'::bigint)`
        : `SELECT * FROM distributed_lock WHERE id = '${id}' FOR UPDATE`;
      await outcome(byHand.query(theirs));
      await byHand.query('ROLLBACK');
      await byHand.release();
      await (await ours).release();
    });

    it('in the method on MariaDB rejects all later writes', async () => {
      if (isPostgres) notRun('Applies to MariaDB only.');
      const dataSource = await bench.openDataSource();
      const lease = await bench.strategy({ resources }, dataSource).acquire(lockRequest('stock:1'));
      const byHand = bench.dataSource.createQueryRunner();
      await byHand.query('START TRANSACTION');
      // More to undo than the lock's transaction, so that this one is not the victim.
      await byHand.query(`INSERT INTO stock_order (buyer) SELECT 'x' FROM ${bench.series(1_000)}`);
      await byHand.query('SELECT * FROM stock WHERE id = 2 FOR UPDATE');
      const late = await lease.transaction?.run(async () => {
        const waiting = dataSource.query('SELECT * FROM stock WHERE id = 2 FOR UPDATE');
        const crossing = byHand.query('SELECT * FROM stock WHERE id = 1 FOR UPDATE');
        await expect(waiting).rejects.toThrow(/[Dd]eadlock/);
        await crossing;
        return outcome(dataSource.getRepository(Order).insert({ buyer: 'late' }));
      });
      expect(late).toBe('LOCK_LOST');
      expect(lease.signal.aborted).toBe(true);
      await lease.release();
      await byHand.query('ROLLBACK');
      await byHand.release();
      expect(await ordersOutside()).toBe(0);
    });
  });

  it('commits, though the next call fails in the same message', async () => {
    const dataSource = await bench.openDataSource({ more: { entities: [Order, Stock, NoTable] } });
    const strategy = bench.strategy({ maxConnections: 1, resources: { none: NoTable } }, dataSource);
    // Only statements that have worked before share the message of a commit.
    await dataSource.query('CREATE TABLE no_table AS SELECT 1 AS id');
    const known = await strategy.acquire(lockRequest('none:1'));
    await known.transaction?.commit();
    await known.release();
    await dataSource.query('DROP TABLE no_table');
    const lease = await strategy.acquire(lockRequest('done'));
    await lease.transaction?.run(() => dataSource.getRepository(Order).insert({ buyer: 'a' }));
    const next = outcome(strategy.acquire(lockRequest('none:1')));
    await new Promise((resolve) => setImmediate(resolve));
    expect(await outcome(lease.transaction?.commit() ?? Promise.resolve())).toBe('fine');
    await lease.release();
    expect(await next).toBe('LOCK_CONFIGURATION');
    expect(await ordersOutside()).toBe(1);
    await acquireAndRelease(strategy, lockRequest('done'));
  });

  /** Locks the lock table, as soon as no transaction uses it. */
  async function lockTable(): Promise<{ locked: Promise<unknown>; unlockTable: () => Promise<void> }> {
    const runner = bench.dataSource.createQueryRunner();
    if (isPostgres) await runner.query('BEGIN');
    const sql = isPostgres ? 'LOCK TABLE distributed_lock' : 'LOCK TABLES distributed_lock WRITE';
    const locked = outcome(runner.query(sql));
    const unlockTable = async (): Promise<void> => {
      await locked;
      await runner.query(isPostgres ? 'COMMIT' : 'UNLOCK TABLES');
      await runner.release();
    };
    return { locked, unlockTable };
  }

  async function untilAwaited(sql: string): Promise<void> {
    const sessions = isPostgres
      ? "SELECT query AS sql FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'"
      : "SELECT INFO AS `sql` FROM information_schema.PROCESSLIST WHERE DB = DATABASE() AND STATE LIKE 'Waiting for table%'";
    await eventually(`the lock table is awaited by ${sql}`, async () => {
      const waiting = await bench.dataSource.query<{ sql: string }[]>(sessions);
      return waiting.some((session) => session.sql.includes(sql));
    });
  }

  it('leaves a data source that can be destroyed, despite an inspection without an answer', async () => {
    const dataSource = await bench.openDataSource();
    const strategy = bench.strategy({}, dataSource);
    await strategy.connect?.();
    const { locked, unlockTable } = await lockTable();
    await locked;
    const inspecting = outcome(strategy.inspect?.('unanswered') ?? Promise.resolve());
    // PostgreSQL shows only the first kilobyte of a query.
    await untilAwaited(isPostgres ? 'pg_locks' : 'held_until');
    await strategy.close?.();
    const destroyed = await outcome(dataSource.destroy());
    await unlockTable();
    expect(destroyed).toBe('fine');
    expect(await inspecting).toBe('LOCK_UNAVAILABLE');
  });

  it('commits what a subscriber writes before the commit, and keeps the lock until then', async () => {
    const dataSource = await bench.openDataSource();
    const held: string[] = [];
    dataSource.subscribers.push({
      beforeTransactionCommit: async ({ manager }) => {
        await manager.save(manager.create(Order, { buyer: 'outbox' }));
        held.push(await outcome(bench.strategy().acquire(lockRequest('outbox', { waitTime: 0 }))));
        held.push(`${await ordersOutside()} orders`);
      },
    });
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('outbox'));
    await lease.transaction?.run(() => dataSource.getRepository(Order).insert({ buyer: 'a' }));
    expect(await outcome(lease.transaction?.commit() ?? Promise.resolve())).toBe('fine');
    await lease.release();
    expect(held).toEqual(['LOCK_BUSY', '0 orders']);
    expect(await ordersOutside()).toBe(2);
  });

  it.each([
    { event: 'afterTransactionCommit', hasWaiter: true },
    { event: 'afterTransactionCommit', hasWaiter: false },
    { event: 'afterTransactionRollback', hasWaiter: true },
    { event: 'afterTransactionRollback', hasWaiter: false },
  ])(
    'keeps queries in $event out of the next lock (a call waits: $hasWaiter)',
    async ({ event, hasWaiter }) => {
      const dataSource = await bench.openDataSource();
      const strategy = bench.strategy({ maxConnections: 1 }, dataSource);
      const heard: string[] = [];
      const lease = await strategy.acquire(lockRequest('first'));
      const waiting = hasWaiter ? strategy.acquire(lockRequest('next')) : undefined;
      dataSource.subscribers.push({
        [event]: async ({ manager }: TransactionCommitEvent) => {
          dataSource.subscribers.length = 0;
          await waiting;
          heard.push(await outcome(manager.insert(Order, { buyer: 'audit' })));
          heard.push(await outcome(manager.query('SELECT * FROM no_such_table')));
        },
      });
      await new Promise((resolve) => setImmediate(resolve));
      if (event === 'afterTransactionCommit') await lease.transaction?.commit();
      await lease.release();
      expect(heard).toEqual(['fine', isPostgres ? '42P01' : 'ER_NO_SUCH_TABLE']);
      expect(await ordersOutside()).toBe(1);
      const next = await waiting;
      await next?.extend(1_000);
      expect(next?.isLost ?? false).toBe(false);
      await next?.release();
      expect(await ordersOutside()).toBe(1);
    },
  );

  it('rejects with the database’s error when that refuses the commit', async () => {
    if (!isPostgres) notRun('Applies to PostgreSQL only.');
    await bench.dataSource.query(
      'CREATE TABLE IF NOT EXISTS deferred (stock int REFERENCES stock (id) DEFERRABLE INITIALLY DEFERRED)',
    );
    const dataSource = await bench.openDataSource();
    const heard: string[] = [];
    dataSource.subscribers.push({
      beforeTransactionCommit: () => void heard.push('before the commit'),
      afterTransactionCommit: () => void heard.push('after the commit'),
      afterTransactionRollback: () => void heard.push('after the rollback'),
    });
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('deferred'));
    await lease.transaction?.run(() => dataSource.query('INSERT INTO deferred VALUES (404)'));
    await expect(lease.transaction?.commit()).rejects.toMatchObject({ code: '23503' });
    await lease.release();
    expect(heard).toEqual(['before the commit', 'after the rollback']);
    expect(await bench.dataSource.query('SELECT * FROM deferred')).toEqual([]);
  });
});
