import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { ClsPluginTransactional, TransactionHost } from '@nestjs-cls/transactional';
import { TransactionalAdapterDrizzleOrm } from '@nestjs-cls/transactional-adapter-drizzle-orm';
import { TransactionalAdapterTypeOrm } from '@nestjs-cls/transactional-adapter-typeorm';
import { Controller, Get, Injectable, type ModuleMetadata, UseInterceptors } from '@nestjs/common';
import { Cron, ScheduleModule } from '@nestjs/schedule';
import { TerminusModule } from '@nestjs/terminus';
import { TypeOrmModule } from '@nestjs/typeorm';
import { drizzle as drizzleMysql } from 'drizzle-orm/mysql2';
import { drizzle as drizzlePostgres, type NodePgDatabase } from 'drizzle-orm/node-postgres';
import { Redis } from 'ioredis';
import { createPool } from 'mysql2/promise';
import { ClsModule } from 'nestjs-cls';
import {
  afterCommit,
  type BatchOption,
  type BatchSize,
  createLocks,
  type CreateLocksOptions,
  currentLease,
  DistributedLock,
  DistributedLockInterceptor,
  ExclusiveJob,
  type ExclusiveJobOptions,
  type KeyedLease,
  type LeaseAnswer,
  type LeaseClaim,
  leaseLock,
  type LeaseLockOptions,
  type LeaseStore,
  type LeaseTransaction,
  LockBusyError,
  LockConfigurationError,
  LockEvents,
  type LockList,
  LockModule,
  type LockModuleOptionsFactory,
  type LockModuleSettings,
  type LockRequest,
  type Locks,
  LockService,
  type LockState,
  LockStrategy,
  type LockStrategyFactory,
  LockStrategyProvider,
  LockTransactions,
  type LockTransactionsFactory,
  memoryLock,
  outsideLocks,
  type RunSettings,
  type Settings,
  StaleLockError,
  type StoredLease,
  type TransactionRequest,
} from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { LockDashboardModule } from 'nestjs-distributed-lock/dashboard';
import { quorumLock, type QuorumLockSettings, type QuorumNodeSetting } from 'nestjs-distributed-lock/quorum';
import { redisLock, type RedisLockSettings, type RedisSettings } from 'nestjs-distributed-lock/redis';
import { sqlLock, type SqlLockOptions } from 'nestjs-distributed-lock/sql';
import { LockHealthIndicator } from 'nestjs-distributed-lock/terminus';
import {
  describeLockStrategy,
  LockTestingModule,
  TestLocks,
  type TestRunner,
  withoutLocks,
} from 'nestjs-distributed-lock/testing';
import {
  CreateDistributedLock1767225600000,
  FinishDistributedLockUpgrade1798156800001,
  InstallDistributedLock1798156800000,
  lockedRow,
  type RowId,
  typeormLock,
  type TypeormLockSettings,
  typeormTransactions,
  withLockedRows,
} from 'nestjs-distributed-lock/typeorm';
import { Pool } from 'pg';
import { lastValueFrom, of } from 'rxjs';
import { DataSource, type EntityManager, EntitySchema } from 'typeorm';
import { type DatabaseScenes, inApplication, type SceneDatabase, type Scenes } from '../scene';

const BUSY = { code: 'LOCK_BUSY' };

/** A store for `leaseLock()`. Its leases never expire. */
class MapStore implements LeaseStore {
  readonly name = 'a map';
  readonly fencing = true;
  readonly queues = false;
  readonly held = new Map<string, { readonly owner: string; readonly token: number }>();
  readonly claims: LeaseClaim[] = [];
  readonly log: string[] = [];
  /** The last `delay` of each key's release. */
  readonly delays = new Map<string, number>();

  async take(claim: LeaseClaim): Promise<LeaseAnswer> {
    const token = this.claims.push(claim);
    if (this.held.has(claim.key)) return { isTaken: false, holder: 'a rival', isNext: false };
    this.held.set(claim.key, { owner: claim.owner, token });
    return { isTaken: true, token };
  }

  async renew({ key, owner }: StoredLease, _duration: number): Promise<boolean> {
    return this.held.get(key)?.owner === owner;
  }

  async release({ key, owner }: StoredLease, delay: number): Promise<void> {
    if (this.held.get(key)?.owner !== owner) return;
    this.delays.set(key, delay);
    if (delay === 0) this.held.delete(key);
  }

  async inspect(key: string): Promise<LockState> {
    const holder = this.held.get(key);
    const holders = holder === undefined ? [] : [{ name: holder.owner, token: holder.token }];
    return { key, held: holder !== undefined, holders, waiters: [] };
  }

  list({ search = '', limit }: { search?: string; limit: number }): Promise<readonly LockState[]> {
    const keys = [...this.held.keys()].filter((key) => key.includes(search));
    return Promise.all(keys.slice(0, limit).map((key) => this.inspect(key)));
  }

  forceRelease = async (key: string) => this.held.delete(key);
  connect = async () => void this.log.push('connect');
  close = async () => void this.log.push('close');
}

/** Transactions over a list: what a transaction writes is stored at its commit. */
class Journal {
  readonly stored: string[] = [];
  readonly log: string[] = [];
  readonly drafts = new AsyncLocalStorage<string[]>();

  write(entry: string): void {
    const draft = this.drafts.getStore();
    assert.ok(draft, 'The write is outside a transaction.');
    draft.push(entry);
  }
}

class JournalTransactions extends LockTransactions {
  readonly requests: TransactionRequest[] = [];
  readonly tokens = new Map<string, number>();

  constructor(private readonly journal: Journal) {
    super();
  }

  async run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    this.requests.push(request);
    for (const { key, token } of request.fences) {
      if (token < (this.tokens.get(key) ?? 0))
        throw new StaleLockError('A later holder has written.', { key });
      this.tokens.set(key, token);
    }
    const draft: string[] = [];
    const result = await this.journal.drafts.run(draft, work);
    this.journal.stored.push(...draft);
    this.journal.log.push('commit');
    return result;
  }

  isActive = () => this.journal.drafts.getStore() !== undefined;
  override connect = async (dataSource?: string) => void this.journal.log.push(`connect ${dataSource}`);
  override close = async () => void this.journal.log.push('close');
}

/** A strategy whose lock is a transaction. The key `taken` is always busy. */
class JournalLock extends LockStrategy {
  readonly traits = { scope: 'process', order: 'none', fencing: false } as const;

  constructor(private readonly journal: Journal) {
    super();
  }

  async acquire({ key }: LockRequest): Promise<KeyedLease> {
    if (key === 'taken') throw new LockBusyError({ key, waited: 0 });
    const { drafts, log, stored } = this.journal;
    const draft: string[] = [];
    const transaction: LeaseTransaction = {
      isForeign: false,
      run: (work) => drafts.run(draft, work),
      async commit() {
        if (draft.includes('refused')) throw new Error('The commit failed.');
        stored.push(...draft);
        log.push(`commit ${key}`);
      },
    };
    log.push(`acquire ${key}`);
    return {
      key,
      transaction,
      token: undefined,
      signal: new AbortController().signal,
      remaining: Infinity,
      extend: async () => undefined,
      release: async () => void log.push(`release ${key}`),
      releaseUnused: async () => void log.push(`unused ${key}`),
    };
  }

  override async list(): Promise<readonly LockState[]> {
    return [{ key: 'taken', held: true, holders: [{ name: 'a rival' }], waiters: [] }];
  }
}

@Injectable()
class ByRegion extends LockStrategyProvider {
  override nameFor(key: string, requested?: string): string {
    return key.endsWith(':eu') && this.names.includes('eu') ? 'eu' : super.nameFor(key, requested);
  }
}

const BATCH: BatchOption<string> = { batch: '4' satisfies BatchSize };
const tenant = new AsyncLocalStorage<string>();

@Injectable()
class Shop {
  readonly runs: number[][] = [];

  @DistributedLock('stock:<id>', BATCH)
  async sell(id: number, quantities: number[]): Promise<string[]> {
    assert.equal(tenant.getStore(), undefined);
    this.runs.push([...quantities]);
    if (quantities.includes(0)) throw new Error('Nothing to sell.');
    return quantities.map((quantity) => `${quantity} of ${id}`);
  }

  @DistributedLock('user:<name>', { normalize: true, waitTime: '0', ttl: '30s' })
  async greet(name: string): Promise<string | undefined> {
    return name && currentLease()?.key;
  }
}

@Injectable()
class Ledger {
  @DistributedLock('ledger:<entry>', { transaction: 'books' })
  async book(entry: string, work: (entry: string) => unknown): Promise<void> {
    await work(entry);
  }
}

@Controller()
class ReportsController {
  @Get('report')
  @UseInterceptors(DistributedLockInterceptor.of('report', { waitTime: '0', ttl: '30s' }))
  report() {
    return 'written';
  }
}

class LockConfig implements LockModuleOptionsFactory {
  createLockOptions(): LockModuleSettings {
    return {
      strategies: { side: memoryLock({ resources: 'cart, order' }) },
      strategy: memoryLock(),
      defaults: { waitTime: '0', ttl: '5m', transaction: 'false' },
      http: { busy: '429', retryAfter: '7' },
      shutdownTimeout: '1s',
    };
  }
}

interface Wallet {
  id: number;
  coins: number;
}

const Wallet = new EntitySchema<Wallet>({
  name: 'wallet',
  columns: { id: { type: 'int', primary: true }, coins: { type: 'int' } },
});

@Injectable()
class Wallets {
  constructor(private readonly dataSource: DataSource) {}

  @DistributedLock('wallet:<id>', { waitTime: '1m' })
  async coinsOf(id: number): Promise<number> {
    return (await lockedRow(Wallet, id satisfies RowId)).coins;
  }

  @DistributedLock('wallet:<id>', { waitTime: '1m', batch: 5 })
  async fill(id: number, amounts: number[]): Promise<number[]> {
    let { coins } = await lockedRow(Wallet);
    const balances = amounts.map((amount) => (coins += amount));
    await this.dataSource.manager.update(Wallet, id, { coins });
    return balances;
  }

  @DistributedLock('wallet:<id>', { waitTime: '1m', transaction: true })
  async add(id: number, then?: () => unknown): Promise<void> {
    const { coins } = await this.dataSource.manager.findOneByOrFail(Wallet, { id });
    await this.dataSource.manager.update(Wallet, id, { coins: coins + 1 });
    await then?.();
  }
}

function fail(): never {
  throw new Error('undone');
}

async function until(what: string, condition: () => boolean | Promise<boolean>): Promise<void> {
  const end = Date.now() + 30_000;
  while (!(await condition())) {
    assert.ok(Date.now() < end, `Waited in vain: ${what}.`);
    await sleep(10);
  }
}

async function withLocks(options: CreateLocksOptions, work: (locks: Locks) => Promise<void>): Promise<void> {
  const locks = await createLocks({ shutdownTimeout: 100, ...options });
  await work(locks).finally(() => locks.close());
}

/** Runs work in an application with the lock table, and the empty wallets 1 and 2. */
function withWallets(
  { type, url }: SceneDatabase,
  modules: NonNullable<ModuleMetadata['imports']>,
  work: (parts: {
    wallets: Wallets;
    locks: LockService;
    dataSource: DataSource;
    coins: (id: number) => Promise<number>;
  }) => Promise<void>,
): Promise<void> {
  const migrations = [InstallDistributedLock1798156800000];
  const database = TypeOrmModule.forRoot({ type, url, entities: [Wallet], migrations, migrationsRun: true });
  return inApplication({ imports: [database, ...modules], providers: [Wallets] }, async (app) => {
    const dataSource = app.get(DataSource);
    await dataSource.synchronize();
    await dataSource.manager.save(
      Wallet,
      [1, 2].map((id) => ({ id, coins: 0 })),
    );
    const coins = async (id: number) => (await dataSource.manager.findOneByOrFail(Wallet, { id })).coins;
    await work({ wallets: app.get(Wallets), locks: app.get(LockService), dataSource, coins });
  });
}

async function keepRules(database: SceneDatabase, strategy: LockStrategyFactory): Promise<void> {
  const transactions = typeormTransactions({ ttl: '30s', waitTime: '1m' });
  await withWallets(database, [LockModule.forRoot({ strategy, transactions })], async (parts) => {
    const { wallets, locks, dataSource, coins } = parts;
    const committed: number[] = [];
    const noteCommit = () => afterCommit(async () => committed.push(await coins(1)));
    await Promise.all([1, 2, 3, 4].map(() => wallets.add(1)));

    const audit = () => outsideLocks(() => dataSource.manager.update(Wallet, 2, { coins: 50 }));
    await assert.rejects(
      wallets.add(1, () => audit().then(noteCommit).then(fail)),
      /undone/,
    );
    await assert.rejects(wallets.add(1, () => dataSource.query('COMMIT')));
    assert.deepEqual([await coins(1), await coins(2)], [4, 50]);

    await wallets.add(1, async () => {
      noteCommit();
      await Promise.all([wallets.add(1), wallets.add(1)]);
      await assert.rejects(wallets.add(1, fail), /undone/);
    });
    await until('afterCommit runs', () => committed.length > 0);
    assert.deepEqual(committed, [7]);

    const own = dataSource.transaction('READ COMMITTED', async () => {
      await wallets.add(1);
      assert.equal(await outsideLocks(() => locks.tryAcquire('wallet:1')), null);
      fail();
    });
    await assert.rejects(own, /undone/);
    await wallets.add(1);
    assert.equal(await coins(1), 8);
  });
}

function fenceWith(
  database: SceneDatabase,
  plugin: ClsPluginTransactional,
  transactions: LockTransactionsFactory,
  query: (tx: never, text: string) => Promise<unknown>,
): Promise<void> {
  const modules = [
    ClsModule.forRoot({ global: true, plugins: [plugin] }),
    LockModule.forRoot({ strategy: sqlLock({ url: database.url }), transactions }),
  ];
  return withWallets(database, modules, async ({ locks, dataSource, coins }) => {
    const add = () => query(TransactionHost.getInstance().tx, 'UPDATE wallet SET coins = coins + 1');
    const run = (work: () => Promise<unknown>) =>
      locks.run('wallet:1', work, { transaction: true, waitTime: '1m' });
    await Promise.all([add, add, add].map(run));
    await assert.rejects(
      run(() => add().then(fail)),
      /undone/,
    );
    await dataSource.query('UPDATE distributed_lock SET token = token + 600000000');
    await assert.rejects(run(add), { code: 'LOCK_STALE' });
    assert.equal(await coins(1), 3);
  });
}

/** The command sees no address but that of its scene. */
const ENVIRONMENT = { ...process.env, REDIS_URL: '', DATABASE_URL: '' };

function runCommand(
  command: readonly string[],
  args: readonly string[],
  variables: object = {},
): Promise<{ code: unknown; text: string }> {
  const options = { env: { ...ENVIRONMENT, ...variables }, timeout: 60_000 };
  return new Promise((resolve) => {
    execFile(process.execPath, [...command, ...args], options, (error, text) =>
      resolve({ code: error === null ? 0 : error.code, text }),
    );
  });
}

function keysIn(json: string): string[] {
  return (JSON.parse(json) as LockList).locks.map(({ key }) => key);
}

export const SCENES: Scenes = {
  async 'locks without an application'() {
    const options: CreateLocksOptions = { strategy: memoryLock(), defaults: { waitTime: '0' } };
    let closed: Locks;
    const seen: string[] = [];
    {
      await using locks = await createLocks(options);
      closed = locks;
      locks.events.on('acquired', ({ key }) => void seen.push(key));
      await using lease = await locks.acquire('a');
      const skip: RunSettings<number> = { whenBusy: () => 7, ttl: '1m' };
      assert.equal(await locks.run(lease.key, () => 1, skip), 7);
      await assert.rejects(locks.acquire('a'), BUSY);
    }
    assert.deepEqual(seen, ['a']);
    await assert.rejects(closed.acquire('a'), { code: 'LOCK_SHUTDOWN' });
    const { code, key } = new LockConfigurationError('Wrong.', { key: 'a' });
    assert.deepEqual([code, key], ['LOCK_CONFIGURATION', 'a']);
  },

  async 'locks in its own store with leaseLock'() {
    const store = new MapStore();
    const options: Settings<LeaseLockOptions> = { retryDelay: '5', timeout: '30s', resources: 'cart, order' };
    const own = leaseLock(({ strategy }) => (strategy === 'own' ? store : fail()), options);
    await withLocks({ strategy: memoryLock(), strategies: { own } }, async (locks) => {
      const lease = await locks.acquire('cart:1', { ttl: '1m' });
      assert.deepEqual([lease.token, store.claims[0].wasRefused], [1, false]);
      assert.ok(store.claims[0].duration >= 60_000);
      assert.equal((await locks.inspect('cart:1')).holders[0].token, 1);

      store.held.set('order:1', { owner: 'a rival', token: 0 });
      await assert.rejects(locks.acquire('order:1', { waitTime: 0 }), { ...BUSY, holder: 'a rival' });
      assert.deepEqual(
        (await locks.list({ search: 'order', limit: '5' })).locks.map(({ key }) => key),
        ['order:1'],
      );
      const waiting = locks.run('order:1', () => 'ran', { waitTime: '1m', holdAtLeast: '10m' });
      await until('it asks again', () =>
        store.claims.some((claim) => claim.wasRefused && claim.waited > 0 && claim.patience > 0),
      );
      assert.equal(await locks.forceRelease('order:1'), true);
      assert.equal(await waiting, 'ran');
      await until('holdAtLeast reaches the store', () => Number(store.delays.get('order:1')) > 500_000);

      store.held.delete('cart:1');
      await assert.rejects(lease.extend('2m'), { code: 'LOCK_LOST' });
      assert.equal(lease.signal.aborted, true);
      await lease.release();
      store.take = () => Promise.reject(new Error('The store is down.'));
      await assert.rejects(locks.acquire('cart:2', { waitTime: 0 }), { code: 'LOCK_UNAVAILABLE' });
    });
    assert.deepEqual(store.log, ['connect', 'close']);
  },

  async 'lets waiting calls share a run'() {
    await inApplication({ imports: [LockModule.forRoot()], providers: [Shop] }, async (app) => {
      const shop = app.get(Shop);
      const lease = await app.get(LockService).acquire('stock:7');
      const calls = [[1], [2, 3], [4], [5]].map((list) => tenant.run('acme', () => shop.sell(7, list)));
      await lease.release();
      assert.deepEqual(await Promise.all(calls), [['1 of 7'], ['2 of 7', '3 of 7'], ['4 of 7'], ['5 of 7']]);
      assert.deepEqual(shop.runs, [[1, 2, 3, 4], [5]]);
      const again = await app.get(LockService).acquire('stock:7');
      const failing = [0, 1].map((quantity) => assert.rejects(shop.sell(7, [quantity]), /Nothing to sell/));
      await Promise.all([again.release(), ...failing]);
    });
  },

  async 'gives different spellings one lock'() {
    await inApplication({ imports: [LockModule.forRoot()], providers: [Shop] }, async (app) => {
      const [shop, locks] = [app.get(Shop), app.get(LockService)];
      assert.equal(await shop.greet('Ann'), 'user:Ann');
      const normal = await locks.acquire(['user:ann', 'user:7']);
      for (const name of ['Ann', ' ann ', '007']) await assert.rejects(shop.greet(name), BUSY);
      assert.equal(await locks.tryAcquire('user:ANN', { normalize: 'true' }), null);
      assert.equal(await locks.run('user:ANN', () => 'free'), 'free');
      await normal.release();
    });
  },

  async 'lets nested calls take turns, and runs work outside'() {
    await withLocks({ strategy: memoryLock() }, async (locks) => {
      const log: string[] = [];
      const nested = (name: string) =>
        locks.run('a', async () => {
          log.push(`${name} begins`);
          await sleep(5);
          log.push(`${name} ends`);
        });
      await locks.run('a', async () => {
        afterCommit(() => locks.run('a', () => log.push('afterwards'), { waitTime: 0 }));
        await Promise.all([nested('one'), nested('two')]);
        assert.equal(
          outsideLocks(() => currentLease()),
          undefined,
        );
        assert.equal(
          tenant.run('acme', () => outsideLocks(() => tenant.getStore())),
          'acme',
        );
        await assert.rejects(
          outsideLocks(() => locks.run('a', fail, { waitTime: 0 })),
          BUSY,
        );
      });
      await until('afterCommit runs', () => log.length === 5);
      assert.deepEqual(log, ['one begins', 'one ends', 'two begins', 'two ends', 'afterwards']);
    });
  },

  async 'runs a job once per tick, and claims the tick under its released key'() {
    const store = new MapStore();
    const options: Settings<ExclusiveJobOptions> = { oncePerTick: 'true', ttl: '1m' };
    let runs = 0;

    @Injectable()
    class Settlement {
      @Cron('* * * * * *', { timeZone: 'UTC' })
      @ExclusiveJob('settle', options)
      async settle(): Promise<void> {
        runs += 1;
      }
    }

    const server = () => ({
      imports: [LockModule.forRoot({ strategy: leaseLock(() => store) }), ScheduleModule.forRoot()],
      providers: [Settlement],
    });
    const claims = () => store.claims.map(({ key }) => key).filter((key) => key !== 'settle');
    await inApplication(server(), () =>
      inApplication(server(), () =>
        until('both servers want three ticks', () => claims().length - new Set(claims()).size >= 3),
      ),
    );
    assert.ok(runs >= 2 && runs <= new Set(claims()).size, `${runs} runs for ${claims().join()}`);
    for (const key of claims()) {
      const at = Number(/\d+/.exec(key));
      assert.equal(at % 1_000, 0);
      assert.equal(key, `@tick:${at}-${at + 1_000}:settle`);
    }
  },

  async 'takes options as text'() {
    const metadata = {
      imports: [LockModule.forRootAsync({ useClass: LockConfig })],
      controllers: [ReportsController],
    };
    await inApplication(metadata, async (app) => {
      const [locks, provider] = [app.get(LockService), app.get(LockStrategyProvider)];
      assert.deepEqual([provider.nameFor('order:1'), provider.shutdownTimeout], ['side', 1_000]);
      const report = await locks.acquire('report');
      const { status, headers } = await fetch(`${await app.getUrl()}/report`);
      assert.deepEqual([status, headers.get('retry-after')], [429, '7']);

      const first = await locks.acquire('pair', { limit: '2' });
      assert.equal(await lastValueFrom(locks.observe('pair', () => of('second'), { limit: '2' })), 'second');
      const reader = await locks.acquire('read', { shared: 'true' });
      await assert.rejects(locks.acquire('read', { shared: 'false' }), BUSY);
      for (const lease of [report, first, reader]) await lease.release();
      let leader = '';
      await locks.lead('feed', async (_signal, { key }) => void (leader = key), {
        ttl: '1m',
        retryDelay: '1s',
      });
      assert.equal(leader, 'feed');
      await assert.rejects(async () => locks.run('a', fail, { ttl: 'soon' }), { code: 'LOCK_CONFIGURATION' });
    });
  },

  async 'takes the settings of Redis and of a quorum as text'({ redis }) {
    const { hostname: host, port } = new URL(redis[0]);
    const options: RedisSettings = { host, port, db: '2', tls: 'false' };
    const single: RedisLockSettings = {
      options,
      prefix: 'text:',
      bypass: '2',
      replicas: '0',
      afterRestart: 'seen',
      eviction: 'accept',
    };
    const nodes: QuorumNodeSetting[] = [options, { url: redis[1], options: { db: '2' } }, redis[2]];
    const quorum: QuorumLockSettings = {
      options: { db: '2' },
      nodeTimeout: '5s',
      retryDelay: '10',
      eviction: 'accept',
      nodes,
    };
    const client = new Redis(redis[0], { db: 2 });
    try {
      await client.config('SET', 'maxmemory', '1gb', 'maxmemory-policy', 'allkeys-lru');
      await assert.rejects(createLocks({ strategy: redisLock({ ...single, eviction: 'refuse' }) }), {
        code: 'LOCK_CONFIGURATION',
      });
      for (const [strategy, key, stored] of [
        [redisLock(single), 'a', 'text:{a}'],
        [quorumLock(quorum), 'b', 'quorum-lock:b'],
        [quorumLock({ ...quorum, nodes: redis.join(', ') }), 'c', 'quorum-lock:c'],
      ] as const) {
        await withLocks({ strategy }, async (locks) => {
          await using lease = await locks.acquire(key, { ttl: '1m' });
          await until(`${stored} is stored`, async () => (await client.exists(stored)) === 1);
          await lease.extend('10m');
          assert.ok(lease.remaining > 60_000);
        });
      }
    } finally {
      await client
        .config('SET', 'maxmemory', '0', 'maxmemory-policy', 'noeviction')
        .finally(() => client.disconnect());
    }
  },

  async 'commits with its own LockTransactions before the release'() {
    const journal = new Journal();
    const transactions = new JournalTransactions(journal);
    const imports = [
      LockModule.forRoot({ strategy: leaseLock(() => new MapStore()), transactions: () => transactions }),
    ];
    await inApplication({ imports, providers: [Ledger] }, async (app) => {
      const ledger = app.get(Ledger);
      assert.deepEqual(journal.log.splice(0), ['connect books']);
      app.get(LockEvents).on('released', () => void journal.log.push('released'));
      const write = (entry: string): void => {
        journal.write(entry);
        afterCommit(() => journal.log.push(`after ${entry}`));
      };
      await assert.rejects(
        ledger.book('lost', (entry) => [write(entry), fail()]),
        /undone/,
      );
      await ledger.book('kept', write);
      await until('afterCommit runs', () => journal.log.includes('after kept'));
      assert.deepEqual(journal.log.splice(0), ['released', 'commit', 'released', 'after kept']);
      assert.deepEqual(journal.stored, ['kept']);
      const { dataSource, fences, signal } = transactions.requests[1];
      assert.deepEqual(
        [dataSource, fences.map(({ key, token }) => [key, token]), signal.aborted],
        ['books', [['ledger:kept', 2]], false],
      );
      transactions.tokens.set('ledger:late', 1_000);
      await assert.rejects(ledger.book('late', fail), { code: 'LOCK_STALE' });
    });
    assert.equal(journal.log.at(-1), 'close');
  },

  async 'commits the transaction of its own lease before the release'() {
    const journal = new Journal();
    const { log, stored } = journal;
    await withLocks({ strategy: () => new JournalLock(journal) }, async (locks) => {
      await locks.run('a', async () => {
        afterCommit(() => log.push('afterwards'));
        journal.write('outer');
        await locks.run('a', () => journal.write('nested'));
        assert.equal(stored.length, 0);
      });
      await until('afterCommit runs', () => log.includes('afterwards'));
      assert.deepEqual(log.splice(0), ['acquire a', 'commit a', 'release a', 'afterwards']);

      await assert.rejects(
        locks.run('b', () => [journal.write('lost'), afterCommit(() => log.push('never')), fail()]),
        /undone/,
      );
      await assert.rejects(
        locks.run('c', () => journal.write('refused')),
        /The commit failed/,
      );
      await assert.rejects(locks.run(['d', 'taken'], fail), BUSY);
      assert.deepEqual(log.splice(0), [
        'acquire b',
        'release b',
        'acquire c',
        'release c',
        'acquire d',
        'unused d',
      ]);

      const lease = await locks.acquire('e');
      await lease.run(async () => journal.write('by hand'));
      await lease.release();
      assert.deepEqual(stored, ['outer', 'nested', 'by hand']);
      assert.deepEqual(
        (await locks.list()).locks.map(({ key }) => key),
        ['taken'],
      );
    });
  },

  async 'chooses strategies with its own provider, and checks their health'() {
    const eu = new MapStore();
    const options = { strategy: memoryLock(), strategies: { eu: leaseLock(() => eu) } };
    const replacement = new ByRegion({
      factories: { default: options.strategy, ...options.strategies },
      resolve: fail,
      shutdownTimeout: 100,
    });
    for (const own of [{ useClass: ByRegion }, { useValue: replacement }]) {
      const module = LockModule.forRoot({
        ...options,
        extraProviders: [{ provide: LockStrategyProvider, ...own }],
      });
      await inApplication(
        { imports: [module, TerminusModule], providers: [LockHealthIndicator] },
        async (app) => {
          const provider = app.get(LockStrategyProvider);
          assert.ok(provider instanceof ByRegion);
          assert.deepEqual([...provider.names].sort(), ['default', 'eu']);
          assert.equal(provider.get('eu').traits.fencing, true);
          assert.deepEqual(
            await app.get(LockService).run(['cart:eu', 'cart:us'], () => [...eu.held.keys()]),
            ['cart:eu'],
          );

          const health = app.get(LockHealthIndicator);
          const { locks } = await health.isHealthy('locks', { timeout: '5s' });
          assert.deepEqual([locks.status, Object.keys(locks).sort()], ['up', ['default', 'eu', 'status']]);
          const take = eu.take.bind(eu);
          eu.take = () => Promise.reject(new Error('The store is down.'));
          assert.equal((await health.isHealthy('eu', { strategy: 'eu', timeout: '100' })).eu.status, 'down');
          assert.equal((await health.isHealthy('rest', { strategy: 'default' })).rest.status, 'up');
          eu.take = take;
        },
      );
    }
  },

  async 'serves the routes of the live page'({ redis: [url] }) {
    for (const release of ['true', 'false']) {
      const imports = [
        LockModule.forRoot({
          strategy: redisLock({ url, prefix: `page-${release}:` }),
          shutdownTimeout: 100,
        }),
        LockDashboardModule.forRoot({ guards: 'none', path: 'held', release }),
      ];
      await inApplication({ imports }, async (app) => {
        const origin = await app.getUrl();
        await using lease = await app.get(LockService).acquire('stock:1');
        for (const path of ['', '/page.js', '/page.css', '/overview?search=stock', '/lock?key=stock:1']) {
          const answer = await fetch(`${origin}/held${path}`);
          assert.equal(answer.status, 200, path);
          assert.match(await answer.text(), path.includes('?') ? /"stock:1"/ : /./);
        }
        const { status } = await fetch(`${origin}/held/release`, {
          method: 'POST',
          headers: { origin, 'content-type': 'application/json' },
          body: JSON.stringify({ key: lease.key, token: lease.token }),
        });
        const { held } = await app.get(LockService).inspect(lease.key);
        assert.deepEqual([status, held], release === 'true' ? [200, false] : [404, true]);
      });
    }
  },

  async 'tests locked methods without a store'() {
    const wallets = withoutLocks(new Wallets(undefined as never));
    const rowOf = (entity: unknown, id: RowId | undefined) => ({
      coins: entity === Wallet ? Number(id) * 10 : 0,
    });
    assert.equal(await withLockedRows(rowOf, () => wallets.coinsOf(7)), 70);
    await assert.rejects(wallets.coinsOf(7), { code: 'LOCK_NOT_OWNED' });
    await assert.rejects(withoutLocks(new Shop()).greet('x'.repeat(2_000)), { code: 'LOCK_KEY' });

    await inApplication({ imports: [LockTestingModule.forTest()] }, async (app) => {
      const overdue = app
        .get(LockService)
        .run('a', ({ signal }) => once(signal, 'abort'), { holdAtMost: '20ms' });
      await assert.rejects(overdue, { code: 'LOCK_LOST' });
      assert.ok(app.get(TestLocks).log.some(({ key, what }) => key === 'a' && what === 'lost'));
    });

    const titles: string[] = [];
    const runner: TestRunner = {
      describe: (_title, body) => body(),
      it: (title) => void titles.push(title),
      afterEach: () => undefined,
      afterAll: () => undefined,
      notRun: fail,
    };
    const traits = { scope: 'process', order: 'process', fencing: true } as const;
    describeLockStrategy({ name: 'map', traits, create: () => leaseLock(() => new MapStore()) }, runner);
    assert.ok(titles.length > 10);
  },

  async 'lists, inspects and releases locks of Redis with the command'({ redis: [url], command }) {
    const run = (...args: string[]) =>
      runCommand(command, [...args, '--prefix', 'command:', '--timeout', '30s'], { REDIS_URL: url });
    await withLocks({ strategy: redisLock({ url, prefix: 'command:' }) }, async (locks) => {
      await using lease = await locks.acquire('stock:42', { ttl: '5m' });
      assert.deepEqual(keysIn((await run('list', 'stock', '--json', '--url', url)).text), ['stock:42']);
      assert.match((await run('list', '--all', '--redis', url)).text, /stock:42/);
      const seen = JSON.parse((await run('inspect', 'stock:42', '--json')).text) as LockState;
      assert.deepEqual([seen.key, seen.held, seen.holders[0].token], ['stock:42', true, lease.token]);

      const watch = ['list', '-w', '-a', '--json', '--prefix', 'command:', '--url', url];
      const watching = spawn(process.execPath, [...command, ...watch], {
        env: ENVIRONMENT,
        stdio: ['ignore', 'pipe', 'ignore'],
      });
      const lines: string[] = [];
      createInterface(watching.stdout).on('line', (line) => lines.push(line));
      await until('it draws twice', () => lines.length >= 2).finally(() => watching.kill());
      assert.deepEqual(keysIn(lines[1]), ['stock:42']);

      assert.equal((await run('release', 'stock:42')).code, 4);
      assert.equal((await run('release', 'stock:42', '-y')).code, 0);
      assert.equal((await run('inspect', 'stock:42')).code, 1);
      assert.equal((await run('unlock', 'stock:42')).code, 2);
    });
    assert.match((await runCommand(command, ['--version'])).text, /\d+\.\d+\.\d+/);
    // An unknown flag is refused even beside --help.
    const help = await runCommand(command, ['--help', '-h', '--watch', '--cluster', '--sentinel', 'main']);
    assert.deepEqual([help.code, help.text.includes('--url')], [0, true]);
  },

  async 'reaches Redis over TLS, also with the command'({
    tlsRedis: { url, certificateFile, keyFile },
    command,
  }) {
    const plain = url.replace('rediss:', 'redis:');
    const tls = { ca: readFileSync(certificateFile), rejectUnauthorized: 'true' };
    await withLocks({ strategy: redisLock({ url, options: { tls } }) }, async (locks) => {
      await using lease = await locks.acquire('secret', { ttl: '5m' });
      const inspect = async (...flags: string[]) =>
        (await runCommand(command, ['inspect', lease.key, '--url', plain, ...flags])).code;
      assert.equal(await inspect('--tls'), 3);
      assert.equal(
        await inspect('--cacert', certificateFile, '--cert', certificateFile, '--key', keyFile),
        0,
      );
      assert.equal(await inspect('--insecure', '--sni', 'locks'), 0);
    });
  },
};

export const DATABASE_SCENES: DatabaseScenes = {
  async 'locks with sqlLock, by a url, options or a pool'({ type, url }) {
    const { hostname: host, port, username: user, password, pathname } = new URL(url);
    const options = {
      host,
      port: Number(port),
      user,
      password: decodeURIComponent(password),
      database: pathname.slice(1),
    };
    const pool = type === 'postgres' ? new Pool(options) : createPool(options);
    const schema = type === 'postgres' ? 'public' : options.database;
    const others: Settings<SqlLockOptions>[] = [
      { type, options, schema, createTable: 'false', retryDelay: '10', timeout: '30s' },
      { pool, resources: 'report' },
    ];
    await assert.rejects(createLocks({ strategy: sqlLock({ url, createTable: false }) }), {
      code: 'LOCK_CONFIGURATION',
    });
    await withLocks({ strategy: sqlLock({ url }) }, async (first) => {
      for (const other of others) {
        await withLocks({ strategy: sqlLock(other) }, async (second) => {
          const lease = await first.acquire('report');
          await assert.rejects(second.acquire('report', { waitTime: 0 }), BUSY);
          assert.equal((await second.inspect('report')).holders[0].token, lease.token);
          const next = second.run('report', ({ token }) => Number(token), { waitTime: '1m' });
          await lease.release();
          assert.ok((await next) > Number(lease.token));

          await first.run('job', () => undefined, { holdAtLeast: '10m' });
          assert.equal(await second.tryAcquire('job'), null);
          assert.equal(await second.forceRelease('job'), true);
        });
      }
    }).finally(() => pool.end());
  },

  async 'hands the locked row to the method, also in a batch'(database) {
    const settings: TypeormLockSettings = {
      resources: { wallet: Wallet },
      maxConnections: '3',
      connectTimeout: '30s',
      connectionWaitTime: '30s',
    };
    const module = LockModule.forRoot({
      strategy: typeormLock(settings),
      transactions: typeormTransactions(),
    });
    await withWallets(database, [module], async ({ wallets, locks }) => {
      const balances = await Promise.all(Array.from({ length: 12 }, () => wallets.fill(1, [1])));
      assert.deepEqual(
        balances.flat(),
        Array.from({ length: 12 }, (_, index) => index + 1),
      );
      assert.equal(await wallets.coinsOf(1), 12);
      const both = await locks.run(['wallet:1', 'wallet:2'], async () => [
        await lockedRow(Wallet, '2'),
        await lockedRow(Wallet, 1),
      ]);
      assert.deepEqual(
        both.map(({ coins }) => coins),
        [0, 12],
      );
      await assert.rejects(wallets.coinsOf(3), { code: 'LOCK_TARGET_NOT_FOUND' });
      await assert.rejects(
        locks.run('report', () => lockedRow(Wallet)),
        { code: 'LOCK_NOT_OWNED' },
      );
    });
  },

  'keeps the rules inside a lock of typeormLock': (database) =>
    keepRules(database, typeormLock({ resources: { wallet: Wallet } })),

  'keeps the rules inside a fenced lock of sqlLock': (database) =>
    keepRules(database, sqlLock({ url: database.url })),

  async 'fences with clsTransactions and Drizzle'(database) {
    const { type, url } = database;
    const client = type === 'postgres' ? drizzlePostgres(url) : drizzleMysql(url);
    const imports = [
      { module: class Drizzle {}, providers: [{ provide: 'DB', useValue: client }], exports: ['DB'] },
    ];
    const adapter = new TransactionalAdapterDrizzleOrm({ drizzleInstanceToken: 'DB' });
    const transactions = clsTransactions({ waitTime: '1m' });
    await fenceWith(
      database,
      new ClsPluginTransactional({ imports, adapter }),
      transactions,
      (tx: NodePgDatabase, text) => tx.execute(text),
    ).finally(() => client.$client.end());
  },

  async 'fences with clsTransactions and its own query'(database) {
    const adapter = new TransactionalAdapterTypeOrm({ dataSourceToken: DataSource });
    const query = (tx: EntityManager, text: string) => tx.query<unknown>(text);
    await fenceWith(database, new ClsPluginTransactional({ adapter }), clsTransactions({ query }), query);
  },

  async 'upgrades the lock table with all migrations, and reverts the last two'({ type, url }) {
    const migrations = [
      CreateDistributedLock1767225600000,
      InstallDistributedLock1798156800000,
      FinishDistributedLockUpgrade1798156800001,
    ];
    const imports = [
      TypeOrmModule.forRoot({ type, url, migrations, migrationsRun: true }),
      LockModule.forRoot({ strategy: typeormLock({ connectTimeout: '30s' }) }),
    ];
    await inApplication({ imports }, async (app) => {
      const [locks, dataSource] = [app.get(LockService), app.get(DataSource)];
      const applied = await dataSource.query<{ name: string }[]>('SELECT name FROM migrations ORDER BY id');
      assert.deepEqual(
        applied.map(({ name }) => name),
        [
          'CreateDistributedLock1767225600000',
          'InstallDistributedLock1798156800000',
          'FinishDistributedLockUpgrade1798156800001',
        ],
      );
      const token = await locks.run('job', (lease) => Number(lease.token), { holdAtLeast: '10m' });
      await dataSource.undoLastMigration();
      await dataSource.undoLastMigration();
      await dataSource.runMigrations();
      assert.equal(await locks.tryAcquire('job'), null);
      assert.ok((await locks.run('other', (lease) => Number(lease.token))) > token);
    });
  },

  async 'prints the tables, and releases a lock of sqlLock, with the command'({ type, url, command }) {
    const run = (...args: string[]) => runCommand(command, args, { DATABASE_URL: url });
    const schema = type === 'postgres' ? 'public' : new URL(url).pathname.slice(1);
    const { text } = await run(
      'schema',
      type,
      '--finish',
      '--schema',
      'shop',
      '--user',
      'ann',
      '--user',
      'bob',
    );
    for (const part of [/shop.\..distributed_lock\b/, /GRANT .* TO .ann\b/, /GRANT .* TO .bob\b/])
      assert.match(text, part);

    const dataSource = await new DataSource({ type, url }).initialize();
    const leases = await run('schema', type, '--leases');
    await dataSource.query(leases.text).finally(() => dataSource.destroy());
    await withLocks({ strategy: sqlLock({ url, createTable: false }) }, async (locks) => {
      await using lease = await locks.acquire('stock:42', { ttl: '5m' });
      assert.deepEqual(keysIn((await run('list', '--json', '--url', url, '--schema', schema)).text), [
        'stock:42',
      ]);
      assert.equal((await run('release', 'stock:42', '--yes', '--timeout', '30s')).code, 0);
      await assert.rejects(lease.extend('10m'), { code: 'LOCK_LOST' });
    });
  },
};
