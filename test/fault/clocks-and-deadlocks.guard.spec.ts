/** Faults that the rounds don't inject: wrong clocks, and two calls that wait for each other. */
import { AsyncLocalStorage } from 'node:async_hooks';
import { randomUUID } from 'node:crypto';
import {
  LockBusyError,
  memoryLock,
  type LockRequest,
  type LockStrategy,
  type LockStrategyFactory,
  type StrategyLease,
} from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import type { DataSource } from 'typeorm';
import { Masters } from '../support/masters';
import { sharedPostgres, sharedRedis } from '../support/servers/shared-server';
import { contextOf, openDataSource, prepareDatabase } from '../support/typeorm/lock-data-source';

const HOUR = 3_600_000;
const LONG = 60_000;

/** Replaces PostgreSQL's clock in new sessions. The table `clock.error` says by how many hours it is wrong. */
const MOVABLE_CLOCK = `
  CREATE SCHEMA clock;
  CREATE TABLE clock.error AS SELECT 0 AS hours;
  CREATE FUNCTION clock.clock_timestamp() RETURNS timestamptz LANGUAGE sql
    AS $$ SELECT pg_catalog.clock_timestamp() + hours * interval '1 hour' FROM clock.error $$;
  ALTER FUNCTION distributed_lock_grant RESET search_path;
  DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET search_path = public, clock, pg_catalog', current_database()); END $$`;

const cleanUps: (() => unknown)[] = [];

afterEach(async () => {
  jest.restoreAllMocks();
  for (const cleanUp of cleanUps.splice(0).reverse()) await cleanUp();
});

describe('memoryLock', () => {
  const open = async () => {
    const strategy = await connect(memoryLock());
    return [strategy, strategy] as const;
  };

  survivesWrongClients(open);
  keepsRunningHolders((other) => (other === undefined ? connect(memoryLock()) : Promise.resolve(other)));
});

describe('redisLock', () => {
  const redis = using(sharedRedis);

  survivesWrongClients(() => twoOf(redisLock({ url: redis().url })));
  keepsRunningHolders(() => connect(redisLock({ url: redis().url })));
});

describe('quorumLock', () => {
  const masters = using(() => Masters.start(3));
  const open = () => twoOf(quorumLock({ nodes: masters().urls }));

  survivesWrongClients(open);
  keepsRunningHolders(() => connect(quorumLock({ nodes: masters().urls, nodeTimeout: '20s' })));
  endsDeadlocks(open);
});

describe('on PostgreSQL', () => {
  const postgres = using(sharedPostgres);
  let database: DataSource;

  beforeAll(async () => {
    const setUp = await openDataSource(postgres().url);
    await prepareDatabase(setUp);
    await setUp.query(MOVABLE_CLOCK);
    await setUp.destroy();
  });
  beforeEach(async () => {
    database = await openDataSource(postgres().url);
    cleanUps.push(() => database.destroy());
    await setStoreClock(0);
  });

  describe('sqlLock', () => {
    const open = () => twoOf(sqlLock({ url: postgres().url }));

    survivesWrongClients(open);
    keepsRunningHolders(() => connect(sqlLock({ url: postgres().url })));
    endsDeadlocks(open);

    it("keeps exclusion and rising tokens when the store's clock goes back", async () => {
      const [[one, other], key] = [await open(), randomUUID()];
      const first = await take(one, key);
      await setStoreClock(-1);
      await expect(take(other, key, { waitTime: 0 })).rejects.toThrow(LockBusyError);
      await first.release();
      expect((await take(other, key)).token).toBeGreaterThan(first.token ?? Infinity);
    });

    it("ends leases early, with rising tokens, when the store's clock jumps", async () => {
      const [[one, other], key] = [await open(), randomUUID()];
      const first = await take(one, key, { ttl: HOUR / 2 });
      await setStoreClock(1);
      expect((await take(other, key)).token).toBeGreaterThan(first.token ?? Infinity);
    });
  });

  describe('typeormLock', () => {
    keepsRunningHolders(async () => {
      const own = await openDataSource(postgres().url);
      cleanUps.push(() => own.destroy());
      return connect(typeormLock(), own);
    });

    it("keeps exclusion, but no holdAtLeast, when the store's clock jumps", async () => {
      const [[one, other], key] = [await twoOf(typeormLock(), database), randomUUID()];
      const first = await take(one, key, { holdAtLeast: HOUR / 2 });
      await setStoreClock(1);
      await expect(take(other, key, { waitTime: 0 })).rejects.toThrow(LockBusyError);
      await first.transaction?.commit();
      await first.release();
      expect((await take(other, key)).token).toBeGreaterThan(first.token ?? Infinity);
    });
  });

  async function setStoreClock(hours: number): Promise<void> {
    await database.query('UPDATE clock.error SET hours = $1', [hours]);
  }
});

/** Opens the strategies of two clients that share a store. */
type Open = () => Promise<readonly [LockStrategy, LockStrategy]>;

function survivesWrongClients(open: Open): void {
  it("keeps a lock closed when its holder's clock is slow", async () => {
    const [[one, other], key] = [await open(), randomUUID()];
    setClientClock(-1);
    await (await take(one, key, { holdAtLeast: HOUR / 2 })).release();
    // Both read one `Date.now`, and a holder whose own clock jumps assumes that it has slept.
    if (one !== other) await one.close?.();
    setClientClock(1);
    await expect(take(other, key, { waitTime: 0 })).rejects.toThrow(LockBusyError);
  });

  it("opens a lock in time when its holder's clock is fast", async () => {
    const [[one, other], key] = [await open(), randomUUID()];
    setClientClock(1);
    await (await take(one, key, { holdAtLeast: 200 })).release();
    setClientClock(-1);
    expect((await take(other, key)).signal.aborted).toBe(false);
  });
}

/** @param openOne - opens the strategy of one client. The second time, it gets that of the first. */
function keepsRunningHolders(openOne: (first?: LockStrategy) => Promise<LockStrategy>): void {
  it.each([-1, 1])('keeps others out while a holder runs whose clock is wrong by %i h', async (hours) => {
    // Timers and sockets inherit the context, so each client reads its own clock all the time.
    const error = new AsyncLocalStorage<number>();
    jest.spyOn(Date, 'now').mockImplementation(() => new Date().getTime() + (error.getStore() ?? 0) * HOUR);
    const asHolder = <T>(work: () => T): T => error.run(hours, work);
    const asOther = <T>(work: () => T): T => error.run(-hours, work);
    const one = await asHolder(() => openOne());
    const [other, key] = [await asOther(() => openOne(one)), randomUUID()];

    const held = await asHolder(() => take(one, key));
    await expect(asOther(() => take(other, key, { waitTime: 0 }))).rejects.toThrow(LockBusyError);
    let isGranted = false;
    const next = asOther(() => take(other, key)).finally(() => (isGranted = true));
    await asHolder(() => held.extend(2 * LONG));
    await expect(asOther(() => take(other, key, { waitTime: 500 }))).rejects.toThrow(LockBusyError);
    expect([asHolder(() => held.signal.aborted), isGranted]).toEqual([false, false]);

    await asHolder(() => held.release());
    const lease = await next;
    expect(asOther(() => lease.signal.aborted)).toBe(false);
  });
}

function endsDeadlocks(open: Open): void {
  it('ends a deadlock when the shorter wait is over', async () => {
    const [[one, other], left, right] = [await open(), randomUUID(), randomUUID()];
    const [held] = [await take(one, left), await take(other, right)];
    const patient = take(other, left);
    await expect(take(one, right, { waitTime: 200 })).rejects.toThrow(LockBusyError);
    await held.release();
    expect((await patient).signal.aborted).toBe(false);
  });
}

function setClientClock(hours: number): void {
  const error = hours * HOUR;
  jest.spyOn(Date, 'now').mockImplementation(() => new Date().getTime() + error);
}

async function take(
  strategy: LockStrategy,
  key: string,
  options: Partial<LockRequest> = {},
): Promise<StrategyLease> {
  const lease = await strategy.acquire({ key, waitTime: LONG, ttl: LONG, holdAtLeast: 0, ...options });
  cleanUps.push(() => lease.release());
  return lease;
}

async function twoOf(factory: LockStrategyFactory, database?: DataSource): ReturnType<Open> {
  return [await connect(factory, database), await connect(factory, database)];
}

async function connect(factory: LockStrategyFactory, database?: DataSource): Promise<LockStrategy> {
  const strategy = factory(contextOf(database as DataSource, 'default'));
  cleanUps.push(() => strategy.close?.());
  await strategy.connect?.();
  return strategy;
}

/** A server for all tests of a block. */
function using<Server extends { stop(): Promise<void> }>(start: () => Promise<Server>): () => Server {
  let server: Server;
  beforeAll(async () => void (server = await start()));
  afterAll(() => server.stop());
  return () => server;
}
