/* oxlint-disable typescript/no-unsafe-assignment, typescript/no-unsafe-call, typescript/no-unsafe-return, typescript/no-unsafe-member-access -- only the consumer generates the types of its clients */
import 'reflect-metadata';
import assert from 'node:assert/strict';
import { fork } from 'node:child_process';
import { once } from 'node:events';
import { NestFactory } from '@nestjs/core';
import { PrismaMariaDb } from '@prisma/adapter-mariadb';
import { PrismaPg } from '@prisma/adapter-pg';
import { currentLease, LockModule, type LockOptions, LockService } from 'nestjs-distributed-lock';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { PrismaClient as MysqlClient } from '../mysql/index.js';
import { type Prisma, PrismaClient } from '../postgresql/index.js';
import { retryDeadlocks } from './retry.js';

const { POSTGRES_URL = '', MARIADB_URL = '', MYSQL_URL = '', REDIS_URL, LOCK_PREFIX } = process.env;
const HOUR = 3_600_000;
const SALES = 20;
const LONG_TIMEOUT = { maxWait: 60_000, timeout: 60_000 };
const ROLLED_BACK = { code: 'LOCK_LOST', isRolledBack: true };

type Work = () => Promise<unknown>;
type Shop = Awaited<ReturnType<typeof openShop>>;

/** The engine's timers since the last locked call began. It never cancels one, so they must not keep the process alive. */
const timers: { readonly ms: number; readonly expire: () => void }[] = [];
const nativeTimer = setTimeout;
globalThis.setTimeout = Object.assign((expire: () => void, ms: number, ...rest: []) => {
  const timer = nativeTimer(expire, ms, ...rest);
  if (new Error().stack?.split('\n')[2].includes('query_engine_bg') !== true) return timer;
  timers.push({ ms, expire });
  return timer.unref();
}, nativeTimer) as never;

/** Prisma 6 with its default engine, and with Prisma's own adapters. */
export async function play(): Promise<void> {
  for (const url of [POSTGRES_URL, MARIADB_URL, MYSQL_URL]) {
    const shop = await openShop(url);
    const scenes = [raceTwoProcesses, rollBack, loseTheLock, outlastAnHour, retryADeadlock, catchADeadlock];
    const own =
      url === POSTGRES_URL ? [limitByEachSetting, catchADuplicate, refuseTheCommit] : [writeAfterADeadlock];
    try {
      await shop.db.$executeRawUnsafe(
        `CREATE TABLE ${shop.table} (id int PRIMARY KEY, quantity int NOT NULL)`,
      );
      await shop.db
        .$executeRawUnsafe(`CREATE TABLE distributed_lock (id varchar(64) PRIMARY KEY, name varchar(1024), token bigint,
        fenced_by varchar(16), taken_at bigint, held_until bigint DEFAULT 0, caller bigint DEFAULT 0)`);
      for (const scene of [...scenes, ...own]) {
        await shop.db.stock.deleteMany();
        await shop.db.stock.createMany({ data: [1, 2, 3].map((id) => ({ id, quantity: 100 })) });
        await scene(shop).catch((error: Error) => {
          throw new Error(`${scene.name} has failed on port ${new URL(url).port}: ${error.message}`, {
            cause: error,
          });
        });
      }
    } finally {
      await shop.close();
    }
  }
  await refusePreparedSavepoints();
}

async function raceTwoProcesses(shop: Shop): Promise<void> {
  const other = fork(__filename, ['seller', shop.url], { execArgv: [] });
  const ended = once(other, 'exit');
  await Promise.race([once(other, 'message'), ended]);
  await shop.sellMany();
  assert.equal((await ended)[0], 0);
  assert.deepEqual(await shop.stored(), [100 - 2 * SALES, 100, 100]);
}

async function sellInThisProcess(url: string): Promise<void> {
  const shop = await openShop(url);
  process.send?.('ready', () => process.disconnect());
  await shop.sellMany().finally(shop.close);
}

async function rollBack({ call, sell, stored }: Shop): Promise<void> {
  await assert.rejects(
    call(() => sell(1).then(() => Promise.reject(new RangeError()))),
    RangeError,
  );
  assert.deepEqual(await stored(), [100, 100, 100]);
}

async function loseTheLock({ call, locks, sell, stored }: Shop): Promise<void> {
  const lost = call(
    async () => {
      const noticed = once(currentLease()?.signal as AbortSignal, 'abort');
      await sell(1);
      await Promise.all([locks.forceRelease('stock:1'), noticed]);
      await sell(2);
    },
    { ttl: 2_000 },
  );
  await assert.rejects(lost, ROLLED_BACK);
  await call(() => sell(3));
  assert.deepEqual(await stored(), [100, 100, 99]);
}

/** The engine keeps a transaction in memory until this timer expires. */
function timeLimit() {
  const limit = timers.find(({ ms }) => ms >= HOUR);
  assert.ok(limit, 'The engine has set no timer of an hour or more.');
  return limit;
}

async function outlastAnHour({ call, db, sell, stored }: Shop): Promise<void> {
  const late = call(async () => {
    await sell(1);
    assert.equal(timeLimit().ms, HOUR);
    timeLimit().expire();
    for (;;) await db.stock.update({ where: { id: 2 }, data: { quantity: 0 } });
  });
  await assert.rejects(late, ROLLED_BACK);
  assert.deepEqual(await stored(), [100, 100, 100]);
}

async function limitByEachSetting({ call, url }: Shop): Promise<void> {
  const hours = async () => timeLimit().ms / HOUR;
  assert.equal(await call(hours, { holdAtMost: 60_000 }), 1);
  assert.equal(await call(hours, { holdAtMost: 3 * HOUR }), 3);
  const patient = await openShop(url, { transactionOptions: { timeout: 2 * HOUR } });
  assert.equal(await patient.call(hours).finally(patient.close), 2);
}

/** Resolves for both callers when the second has come. */
function meeting(): () => Promise<void> {
  const waiting: (() => void)[] = [];
  return () =>
    new Promise((resolve) => {
      if (waiting.push(resolve) >= 2) for (const each of waiting) each();
    });
}

/** Two calls write the rows 1 and 2 in opposite orders. `second` gets the write that may be refused. */
function deadlock(
  { set }: Shop,
  run: (key: string, work: Work) => Promise<unknown>,
  second = (write: Promise<unknown>) => write,
) {
  const meet = meeting();
  const calls = [1, 2].map((id) =>
    run(`stock:${id}`, async () => {
      await set(id, id);
      await meet();
      await second(set(3 - id, id));
    }),
  );
  return failuresOf(calls);
}

async function failuresOf(calls: readonly Promise<unknown>[]) {
  const ends = await Promise.allSettled(calls);
  return ends.flatMap((end) => (end.status === 'rejected' ? [end.reason] : []));
}

async function retryADeadlock(shop: Shop): Promise<void> {
  assert.deepEqual(await deadlock(shop, (key, work) => retryDeadlocks(() => shop.call(work, {}, key))), []);
}

async function catchADeadlock(shop: Shop): Promise<void> {
  const failures = await deadlock(
    shop,
    (key, work) => shop.call(work, {}, key),
    (write) => write.catch(() => undefined),
  );
  assert.deepEqual(
    failures.map(({ code, isRolledBack }) => ({ code, isRolledBack })),
    [ROLLED_BACK],
  );
  const [first, second] = await shop.stored();
  assert.equal(first, second);
}

/** After a deadlock, the server has no transaction, and would store the next write by itself. */
async function writeAfterADeadlock(shop: Shop): Promise<void> {
  const inOwn = (key: string, work: Work) =>
    shop.db.$transaction(() => shop.locks.run(key, work, { waitTime: '1m' }), {
      ...LONG_TIMEOUT,
      isolationLevel: 'ReadCommitted',
    });
  const failures = await deadlock(shop, inOwn, (write) => write.catch(() => shop.set(3, 7)));
  assert.deepEqual([failures.map(({ code }) => code), (await shop.stored())[2]], [['LOCK_LOST'], 100]);
}

async function catchADuplicate({ call, db, sell }: Shop): Promise<void> {
  const add = async () => db.stock.create({ data: { id: 1, quantity: 1 } });
  await assert.rejects(call(add), { code: 'P2002' });
  await assert.rejects(
    call(() => add().catch(() => sell(1))),
    /rule 4/,
  );
}

/** The server has answered, so the caller must not be told that the outcome is unknown. */
async function refuseTheCommit({ call, db, url }: Shop): Promise<void> {
  await db.$executeRaw`CREATE TABLE once (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)`;
  await assert.rejects(
    call(async () => db.$executeRaw`INSERT INTO once VALUES (1), (1)`),
    { code: 'P2002' },
  );

  const strict = await openShop(url, { transactionOptions: { isolationLevel: 'Serializable' } });
  const [read, written] = [meeting(), meeting()];
  const skew = (id: number) =>
    strict
      .stored()
      .then(read)
      .then(() => strict.set(id, 0))
      .finally(written);
  const failures = await failuresOf([1, 2].map((id) => strict.call(() => skew(id), {}, `stock:${id}`)));
  await strict.close();
  assert.deepEqual(
    failures.map(({ code }) => code),
    ['P2034'],
  );
}

/** As the engine's native connector does, this adapter asks MySQL to prepare the savepoint. */
class PreparingAdapter extends PrismaMariaDb {
  override async connect() {
    const adapter = await super.connect();
    const send = adapter.queryRaw.bind(adapter);
    adapter.queryRaw = (query) =>
      send(query.sql.startsWith('SAVEPOINT') ? { ...query, sql: `PREPARE one FROM '${query.sql}'` } : query);
    return adapter;
  }
}

async function refusePreparedSavepoints(): Promise<void> {
  const adapter = new PreparingAdapter(mariadbUrlOf(MYSQL_URL));
  const { call, sell, close } = await openShop(MYSQL_URL, { adapter });
  await assert.rejects(
    call(() => sell(1)).finally(close),
    /update to 6\.19, and give it new PrismaMariaDb\(url\)/,
  );
}

function mariadbUrlOf(url: string): string {
  return url.replace(/^mysql:/, 'mariadb:');
}

async function openShop(
  url: string,
  options: Pick<Prisma.PrismaClientOptions, 'adapter' | 'transactionOptions'> = {},
) {
  const db: PrismaClient =
    url === POSTGRES_URL
      ? new PrismaClient({ adapter: new PrismaPg({ connectionString: url }), ...options })
      : (new MysqlClient({ adapter: new PrismaMariaDb(mariadbUrlOf(url)), ...options }) as never);
  const strategy = redisLock({ url: REDIS_URL, prefix: LOCK_PREFIX });
  const app = await NestFactory.createApplicationContext(
    {
      module: class {},
      imports: [LockModule.forRoot({ strategy, transactions: prismaTransactions('DB', { waitTime: '1m' }) })],
      providers: [{ provide: 'DB', useFactory: () => db }],
    },
    { logger: false, abortOnError: false },
  );
  const locks = app.get(LockService);
  const call = <T>(work: () => Promise<T>, lock: LockOptions = {}, key = 'stock:1') => {
    timers.length = 0;
    return locks.run(key, work, { transaction: true, waitTime: '1m', ...lock });
  };
  const set = async (id: number, quantity: number) => db.stock.update({ where: { id }, data: { quantity } });
  const sell = async (id: number) =>
    set(id, (await db.stock.findUniqueOrThrow({ where: { id } })).quantity - 1);
  return {
    ...{ url, db, locks, call, set, sell },
    table: url === POSTGRES_URL ? '"Stock"' : 'Stock',
    sellMany: () => Promise.all(Array.from({ length: SALES }, () => call(() => sell(1)))),
    stored: async () => (await db.stock.findMany({ orderBy: { id: 'asc' } })).map(({ quantity }) => quantity),
    close: () => app.close().then(() => db.$disconnect()),
  };
}

if (process.argv[2] === 'seller') void sellInThisProcess(process.argv[3]);
