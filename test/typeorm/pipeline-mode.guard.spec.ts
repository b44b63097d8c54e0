// With `pg`'s option `pipeline: true`, the library sends a cart's keys together, and doesn't await a nested call's SAVEPOINT and RELEASE.
import { setTimeout as sleep } from 'node:timers/promises';
import type { TestingModule } from '@nestjs/testing';
import { type LockOptions, LockService } from 'nestjs-distributed-lock';
import { lockedRow, typeormLock } from 'nestjs-distributed-lock/typeorm';
import type { Pool } from 'pg';
import type { DataSource } from 'typeorm';
import { beforeTimer } from '../support/before-timer';
import { eventually } from '../support/eventually';
import { startPgbouncer } from '../support/servers/pgbouncer-server';
import { compileWithDataSource } from '../support/typeorm/application';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';
import { countRoundTrips, withPipeline, wrapQueries } from '../support/typeorm/pipeline-mode';
import { Stock } from '../support/typeorm/stock.entity';

const HOUR = 3_600_000;

/** Ids from 100 up, which have the same order as numbers and as text. */
const idsOf = (count: number): number[] => Array.from({ length: count }, (_, index) => 100 + index);
const CART = idsOf(5);

const bench = new LockBench();
const cleanUps: (() => unknown)[] = [];

beforeAll(() => bench.open(withPipeline(anyPostgres)));
beforeEach(() =>
  bench.dataSource.query(
    'DELETE FROM distributed_lock; DELETE FROM stock; INSERT INTO stock SELECT id, id, 0 FROM generate_series(100, 199) id',
  ),
);
afterEach(async () => {
  for (const cleanUp of cleanUps.splice(0).reverse()) await cleanUp();
});
afterAll(() => bench.close());

type Options = Partial<LockOptions> & { readonly signal?: AbortSignal };

async function openShop(more: Record<string, unknown> = {}) {
  const db: DataSource = await bench.openDataSource({ more });
  const strategy = typeormLock({ resources: { stock: Stock } });
  const module: TestingModule = await compileWithDataSource(db, {
    strategy,
    defaults: { ttl: HOUR, waitTime: HOUR },
  });
  const locks = (await module.init()).get(LockService);
  cleanUps.push(() => module.close().then(() => db.destroy()));
  const locked = <T>(
    ids: number[],
    work: (lease: { readonly remaining: number }) => T | Promise<T>,
    options?: Options,
  ): Promise<T> =>
    locks.run(
      ids.map((id) => `stock:${id}`),
      work,
      options,
    );
  const add = (id: number) => db.manager.increment(Stock, { id }, 'quantity', 1);
  // The first call looks for Pgpool-II.
  await locked([199], () => undefined);
  const serverErrors: string[] = [];
  const pool = Reflect.get(db.driver, 'master') as Pool;
  const note = ({ message }: Error): void => void serverErrors.push(message);
  pool.on('acquire', ({ connection }) => connection.off('errorMessage', note).on('errorMessage', note));
  return { db, locked, add, serverErrors };
}

/** Locks a row without its key, until the returned function is called. */
async function holdRow(id: number): Promise<() => Promise<void>> {
  const runner = bench.dataSource.createQueryRunner();
  await runner.query(`BEGIN; UPDATE stock SET quantity = quantity + 1 WHERE id = ${id}`);
  const end = async (): Promise<void> => {
    if (!runner.isReleased) await runner.query('COMMIT').finally(() => runner.release());
  };
  cleanUps.push(end);
  return end;
}

/** Not `bench.dataSource.query`, whose runner could join the call. */
async function idsWhere(condition: string): Promise<number[]> {
  const pool = Reflect.get(bench.dataSource.driver, 'master') as Pool;
  const { rows } = await pool.query<{ id: number }>(`SELECT id FROM stock WHERE ${condition} ORDER BY id`);
  return rows.map(({ id }) => id);
}
const lockedIds = () => idsWhere('id NOT IN (SELECT id FROM stock FOR UPDATE SKIP LOCKED)');
const soldIds = () => idsWhere('quantity > 0');
const wrap = (wrapper: Parameters<typeof wrapQueries>[0]): void => void cleanUps.push(wrapQueries(wrapper));
const nothing = (): void => undefined;

describe('a cart in pipeline mode', () => {
  it.each([
    [5, 2],
    [32, 2],
    [33, 3],
    [70, 4],
  ])('locks and reads %i rows, and commits, in %i round trips', async (count, trips) => {
    const { locked } = await openShop();
    const ids = idsOf(count);
    const read = () => Promise.all(ids.map(async (id) => (await lockedRow(Stock, id)).id));
    expect(await countRoundTrips(async () => expect(await locked(ids, read)).toEqual(ids))).toBe(trips);
    expect(await locked(ids, lockedIds)).toEqual(ids);
  });

  it('sends one key after the other without the option', async () => {
    const { locked } = await openShop({ extra: { pipeline: false } });
    expect(await countRoundTrips(() => locked(CART, nothing))).toBe(6);
  });

  it.each([102, 140])('waits at the busy row %i, and reads what its holder wrote', async (busy) => {
    const { locked } = await openShop();
    const commit = await holdRow(busy);
    const cart = locked(idsOf(50), async () => (await lockedRow(Stock, busy)).quantity);
    await bench.untilWaiting('');
    expect(await lockedIds()).toEqual(idsOf(busy - 99));
    await commit();
    expect(await cart).toBe(1);
  });

  it("has the server count a later key's waitTime from the BEGIN", async () => {
    const { locked } = await openShop();
    const sent: string[] = [];
    wrap((text, send) => (sent.push(text), send()));
    await locked(CART, nothing);
    expect(sent.find((text) => text.includes("'103'"))).toContain('clock_timestamp() - now()');
  });

  it("locks the rows of the schema that the application's start hook chooses", async () => {
    const { db, locked } = await openShop();
    await bench.dataSource.query('CREATE SCHEMA tenant; CREATE TABLE tenant.stock AS TABLE stock');
    cleanUps.push(() => bench.dataSource.query('DROP SCHEMA tenant CASCADE'));
    db.subscribers.push({
      afterTransactionStart: ({ queryRunner }) => queryRunner.query('SET LOCAL search_path = tenant, public'),
    });
    const lockedOfTenant = () => idsWhere('id NOT IN (SELECT id FROM tenant.stock FOR UPDATE SKIP LOCKED)');
    expect(await locked(CART, lockedOfTenant)).toEqual(CART);
  });

  it.each([100, 102, 140])('names the busy key %i, and has at most 32 requests refused', async (busy) => {
    const { locked, serverErrors } = await openShop();
    await holdRow(busy);
    const cart = locked(idsOf(99), nothing, { waitTime: 200 });
    await expect(cart).rejects.toMatchObject({ code: 'LOCK_BUSY', key: `stock:${busy}` });
    expect(serverErrors.filter((message) => message.includes('is aborted')).length).toBeLessThan(32);
    expect(await lockedIds()).toEqual([busy]);
  });

  it.each([100, 102, 140, 149])('names the unknown id %i, without an error in the server', async (id) => {
    const { locked, serverErrors } = await openShop();
    await bench.dataSource.manager.delete(Stock, id);
    const cart = locked(idsOf(50), nothing);
    await expect(cart).rejects.toMatchObject({ code: 'LOCK_TARGET_NOT_FOUND', key: `stock:${id}` });
    expect([serverErrors, await lockedIds()]).toEqual([[], []]);
  });

  it.each([100, 102])("doesn't wait for a busy row behind the unknown id %i", async (id) => {
    const { locked } = await openShop();
    await bench.dataSource.manager.delete(Stock, id);
    await holdRow(104);
    // A ROLLBACK behind the busy row would wait for five seconds.
    expect(await beforeTimer(4_000, outcome(locked(CART, nothing)))).toBe('LOCK_TARGET_NOT_FOUND');
    await eventually('only the busy row is locked', async () => (await lockedIds()).length === 1);
  });

  it.each([100, 102, 140])('frees all keys when it is aborted at the busy row %i', async (busy) => {
    const { locked } = await openShop();
    await holdRow(busy);
    const abort = new AbortController();
    const cart = outcome(locked(idsOf(50), nothing, { signal: abort.signal }));
    await bench.untilWaiting('');
    abort.abort(new Error('gone'));
    expect(await cart).toBe('gone');
    await eventually('only the busy row is locked', async () => (await lockedIds()).length === 1);
  });

  it.each(['a', 'b'])('takes no key behind the key %s while a holdAtLeast reserves it', async (name) => {
    const { db } = await openShop();
    const locks = await (await compileWithDataSource(db, { strategy: typeormLock() })).init();
    cleanUps.push(() => locks.close());
    const service = locks.get(LockService);
    await service.run(name, nothing, { holdAtLeast: HOUR });
    const errors: string[] = [];
    wrap((_text, send) =>
      (send() as Promise<unknown>).catch(
        (error: Error) => (errors.push(error.message), Promise.reject(error)),
      ),
    );
    const cart = service.run(['a', 'b', 'c'], nothing, { waitTime: 300 });
    await expect(cart).rejects.toMatchObject({ code: 'LOCK_BUSY', key: name });
    expect(errors.join()).toMatch(/holdAtLeast reserves a key.*is aborted/);
  });

  it("goes on waiting after the application's statement_timeout", async () => {
    const { locked, serverErrors } = await openShop({ extra: { pipeline: true, statement_timeout: 500 } });
    const commit = await holdRow(102);
    const cart = locked(CART, lockedIds);
    await eventually('the wait is cancelled', () => serverErrors.join().includes('statement timeout'));
    await commit();
    expect(await cart).toEqual(CART);
  });

  it.each([/BEGIN/, /'102'/])('has all rows when a wrapper delays the query with %s', async (delayed) => {
    const { locked } = await openShop();
    const order: string[] = [];
    wrap((text, send) => {
      const sendNow = () => (order.push(...(/= '(10\d)'/.exec(text)?.slice(1) ?? [])), send());
      return delayed.test(text) ? sleep(20).then(sendNow) : sendNow();
    });
    expect(await locked(CART, lockedIds)).toEqual(CART);
    expect(order.map(Number)).toEqual(CART);
  });

  it.each([200, 800])(
    'states no more of its ttl than the server gives, after grants that are %i ms late',
    async (delay) => {
      const { locked } = await openShop();
      let answeredAt = 0;
      wrap(async (text, send) => {
        const response = await send();
        answeredAt = performance.now();
        if (text.includes('distributed_lock_wait')) await sleep(delay);
        return response;
      });
      // A third of this is between the two delays, so only the longer one needs a renewal.
      const ttl = 2_300;
      const left = await locked(
        CART,
        (lease) => ({ server: ttl - (performance.now() - answeredAt), stated: lease.remaining }),
        { ttl },
      );
      expect(left.stated).toBeLessThanOrEqual(left.server);
    },
  );
});

describe('a nested call in pipeline mode', () => {
  it('gives a checkout of five the 12 round trips by hand', async () => {
    const { db, locked, add } = await openShop();
    const checkout = async () => {
      for (const id of CART)
        await locked([id], () => db.manager.findOneBy(Stock, { id }).then(() => add(id)));
    };
    expect(await countRoundTrips(() => locked(CART, checkout))).toBe(12);
    expect(await soldIds()).toEqual(CART);
  });

  it.each(['directly', 'behind PgBouncer', 'with a query_timeout'])(
    'undoes only itself when it fails, %s',
    async (way) => {
      const pooler = way === 'behind PgBouncer' ? await startPgbouncer(bench.server.url) : undefined;
      cleanUps.push(async () => pooler?.stop());
      const extra = { pipeline: true, ...(way === 'with a query_timeout' && { query_timeout: HOUR }) };
      const { db, locked, add } = await openShop({ url: pooler?.url ?? bench.server.url, extra });
      const outcomes = await locked(CART, async () => [
        await outcome(locked([100], () => add(100))),
        await outcome(locked([101], () => add(101).then(() => db.query('SELECT 1/0')))),
        await outcome(locked([102], () => add(102).then(() => Promise.reject(new Error('no'))))),
        // PostgreSQL refuses this call's RELEASE, so that one must be awaited.
        await outcome(locked([103], () => add(103).then(() => db.query('SELECT 1/0').catch(nothing)))),
        await outcome(locked([104], () => add(104))),
      ]);
      expect(outcomes.map((each) => each === 'fine')).toEqual([true, false, false, false, true]);
      expect(await soldIds()).toEqual([100, 104]);
    },
  );

  it('awaits its RELEASE while the "ready" message after a failed query is still on its way', async () => {
    const { db, locked, add } = await openShop();
    // Hands over the server's error at once, and the six bytes of its "ready" message later.
    wrap((text, send, socket) => {
      if (text !== 'SELECT 1/0') return send();
      const [parse] = socket.listeners('data') as ((chunk: Buffer) => void)[];
      const chunks: Buffer[] = [];
      const hold = (chunk: Buffer): void => {
        const all = Buffer.concat((chunks.push(chunk), chunks));
        if (!all.toString('latin1').endsWith('Z\0\0\0\x05E')) return;
        socket.pause().off('data', hold).on('data', parse);
        parse(all.subarray(0, -6));
        setTimeout(() => (parse(all.subarray(-6)), socket.resume()), 50);
      };
      socket.off('data', parse).on('data', hold);
      return send();
    });
    await locked(CART, async () => {
      await outcome(locked([100], () => add(100).then(() => db.query('SELECT 1/0').catch(nothing))));
      await add(101);
    });
    expect(await soldIds()).toEqual([101]);
  });

  it("doesn't let its write overtake a SAVEPOINT that a wrapper delays", async () => {
    const { locked, add } = await openShop();
    wrap((text, send) => (text.startsWith('SAVEPOINT') ? sleep(20).then(() => send()) : send()));
    await locked(CART, async () => {
      await outcome(locked([100], () => add(100).then(() => Promise.reject(new Error('no')))));
      await add(101);
    });
    expect(await soldIds()).toEqual([101]);
  });

  it.each([
    ['SAVEPOINT', true],
    ['SAVEPOINT', false],
    ['RELEASE', true],
    ['RELEASE', false],
  ])('fails the whole call if the server refuses its %s (more work follows: %s)', async (word, hasMore) => {
    const { locked, add } = await openShop();
    wrap((text, send) => send(text.startsWith(word) ? `${text} spoilt` : undefined));
    const call = locked(CART, async () => {
      await add(100);
      await outcome(locked([101], () => add(101)));
      if (hasMore) await outcome(add(102));
    });
    expect(await outcome(call)).not.toBe('fine');
    expect(await soldIds()).toEqual([]);
  });

  it('fails the whole call if the server refuses the RELEASE of a call two levels down', async () => {
    const { locked, add } = await openShop();
    wrap((text, send) => send(text === 'RELEASE SAVEPOINT lock_level_2' ? `${text} spoilt` : undefined));
    const call = locked([100], async () => {
      await add(101);
      await outcome(locked([100], () => locked([100], () => add(100))));
      await outcome(add(102));
    });
    expect(await outcome(call)).not.toBe('fine');
    expect(await soldIds()).toEqual([]);
  });

  it("shows its savepoint to the application's query hook", async () => {
    const { db, locked } = await openShop();
    const seen: string[] = [];
    db.subscribers.push({ beforeQuery: ({ query }) => void seen.push(query) });
    await locked([100], () => locked([100], nothing));
    expect(seen).toEqual(
      expect.arrayContaining(['SAVEPOINT lock_level_1', 'RELEASE SAVEPOINT lock_level_1']),
    );
  });

  it("awaits its RELEASE after the application's own savepoint statements, which may have removed its savepoint", async () => {
    const { db, locked } = await openShop();
    const inner = await new Promise<string>((resolve) => {
      void outcome(
        locked(CART, async () => {
          await db.query('SAVEPOINT own');
          resolve(await outcome(locked([100], () => db.query('RELEASE SAVEPOINT own'))));
        }),
      );
    });
    expect(inner).not.toBe('fine');
  });

  it("doesn't claim a rollback if the connection breaks behind its RELEASE and the COMMIT", async () => {
    const { locked, add } = await openShop();
    wrap((text, send, socket) => {
      if (text.startsWith('RELEASE')) socket.pause();
      if (text.endsWith('COMMIT'))
        void eventually('it is stored', async () => (await soldIds()).length > 0).then(() =>
          socket.destroy(),
        );
      return send();
    });
    const call = locked(CART, () => locked([100], () => add(100)));
    await expect(call).rejects.toThrow('the COMMIT was not confirmed');
  });

  it("doesn't start after the event loop was blocked for longer than the ttl", async () => {
    const { db, locked } = await openShop();
    const charge = jest.fn(async () => undefined);
    const blocked = () => {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_100);
      return db.transaction(charge);
    };
    expect(await outcome(locked([100], blocked, { ttl: 1_000 }))).toBe('LOCK_LOST');
    expect(charge).not.toHaveBeenCalled();
  });

  it('sends the same savepoint statements on each connection, so that pg_stat_statements stays small', async () => {
    const { locked } = await openShop();
    const sent: string[] = [];
    wrap((text, send) => (sent.push(text), send()));
    await locked([100], () => locked([100], nothing));
    expect(sent.slice(1, 3)).toEqual(['SAVEPOINT lock_level_1', 'RELEASE SAVEPOINT lock_level_1']);
  });
});
