import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { Injectable, Logger } from '@nestjs/common';
import { EventEmitter2, EventEmitterModule, OnEvent } from '@nestjs/event-emitter';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  afterCommit,
  DistributedLock,
  LockModule,
  LockService,
  memoryLock,
  outsideLocks,
  type LockModuleOptions,
} from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager, type QueryRunner } from 'typeorm';
import { LockSession } from '../../libs/lock/src/data-layers/typeorm/session/lock-session';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { notRun } from '../support/not-run';
import { startRedis } from '../support/servers/redis-server';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { describeWithTwin, orConflict, outcome } from '../support/typeorm/lock-bench';
import type { LockDataSourceOptions } from '../support/typeorm/lock-data-source';
import { Order, Stock } from '../support/typeorm/stock.entity';

@Injectable()
class Shop {
  constructor(private readonly dataSource: DataSource) {}

  @DistributedLock('stock:1')
  async add(manager = this.dataSource.manager, cache: boolean | number = false): Promise<void> {
    const { quantity } = await manager.findOneOrFail(Stock, { where: { id: 1 }, cache });
    await manager.update(Stock, 1, { quantity: quantity + 1 });
  }

  @OnEvent('sold')
  async record(): Promise<void> {
    await this.dataSource.manager.findOneBy(Stock, { id: 1 });
    await this.dataSource.manager.save(Order, { buyer: 'listener' });
  }
}

let masters: SharedServer[] = [];
let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

const times = <T>(length: number, work: (index: number) => Promise<T>) =>
  Promise.all(Array.from({ length }, (_, index) => work(index)));
const inRedis = () => redisLock({ url: redis.url, prefix: `${randomUUID()}:` });

const MODES = {
  typeormLock: () => ({ strategy: typeormLock({ resources: { stock: Stock }, maxConnections: 3 }) }),
  'transaction: true': () => ({
    strategy: inRedis(),
    transactions: typeormTransactions({ ttl: 3_000 }),
    defaults: { transaction: true },
  }),
  'a plain lock': () => ({ strategy: inRedis() }),
  memoryLock: () => ({ strategy: memoryLock() }),
  quorumLock: () => ({
    strategy: quorumLock({
      nodes: masters.map(({ url }) => url),
      prefix: `${randomUUID()}:`,
    }),
  }),
} satisfies Record<string, () => LockModuleOptions>;

describeWithTwin('MariaDB', 'an application with TypeORM', (bench, isPostgres) => {
  let app: TestingModule | undefined;
  let warnings: unknown[];

  async function start(mode: keyof typeof MODES, options?: LockDataSourceOptions) {
    for (const table of ['distributed_lock', 'stock_order', 'stock'])
      await bench.dataSource.query(`DELETE FROM ${table}`);
    await bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: 0 });
    const dataSource = await bench.openDataSource(options);
    if (mode === 'quorumLock') masters = await times(3, () => startRedis());
    const own: LockModuleOptions = MODES[mode]();
    const imports = [
      EventEmitterModule.forRoot(),
      LockModule.forRoot({ ...own, defaults: { waitTime: 60_000, ...own.defaults } }),
    ];
    app = await Test.createTestingModule({
      imports,
      providers: [Shop, { provide: DataSource, useValue: dataSource }],
    }).compile();
    await app.init();
    warnings = [];
    jest.spyOn(Logger.prototype, 'warn').mockImplementation((warning) => void warnings.push(warning));
    return { dataSource, shop: app.get(Shop), locks: app.get(LockService), events: app.get(EventEmitter2) };
  }

  afterEach(async () => {
    await app?.close();
    app = undefined;
    for (const master of masters.splice(0)) await master.stop();
    jest.restoreAllMocks();
  });

  const quantity = async () => (await bench.dataSource.manager.findOneByOrFail(Stock, { id: 1 })).quantity;
  const buyers = async () => (await bench.dataSource.manager.find(Order)).map(({ buyer }) => buyer).sort();

  async function byHand(dataSource: DataSource, work: (runner: QueryRunner) => Promise<unknown>) {
    const runner = dataSource.createQueryRunner();
    await runner.startTransaction();
    try {
      await work(runner);
      await runner.commitTransaction();
    } catch (error) {
      await runner.rollbackTransaction();
      throw error;
    } finally {
      await runner.release();
    }
  }

  describe.each(['typeormLock', 'transaction: true'] as const)('and %s', (mode) => {
    it('stores what the listener of an event writes', async () => {
      const { locks, events } = await start(mode);
      await times(10, () => locks.run('stock:1', () => events.emit('sold')));
      expect(await buyers()).toHaveLength(10);
    });

    it.each([false, true])(
      'shows subscribers what dataSource.transaction() shows (fails: %s)',
      async (fails) => {
        const { dataSource, locks } = await start(mode);
        const observe = async (run: (work: (manager: EntityManager) => Promise<void>) => Promise<void>) => {
          const [seen, runners] = [[] as unknown[], new Set<QueryRunner>()];
          const hooks = ['Start', 'Commit', 'Rollback'].flatMap((step) => [
            `beforeTransaction${step}`,
            `afterTransaction${step}`,
          ]);
          const hear =
            (hook: string) =>
            async ({ queryRunner }: { queryRunner: QueryRunner }) => {
              seen.push([
                hook,
                runners.add(queryRunner).size,
                queryRunner.isTransactionActive,
                { ...queryRunner.data },
              ]);
              queryRunner.data[hook] = seen.length;
              if (hook === 'afterTransactionStart' && isPostgres)
                await queryRunner.query("SET LOCAL app.tenant = 'ann'");
            };
          dataSource.subscribers.splice(
            0,
            1,
            Object.fromEntries([...hooks, 'afterInsert'].map((hook) => [hook, hear(hook)])),
          );
          const work = async (manager: EntityManager) => {
            if (isPostgres) seen.push(await manager.query("SELECT current_setting('app.tenant', true)"));
            await manager.insert(Order, { buyer: 'a' });
            await manager.save(Order, { buyer: 'b' }, { data: { by: 'bob' } });
            await manager.transaction((inner) => inner.insert(Order, { buyer: 'c' }));
            if (fails) throw new Error('no');
          };
          return [await outcome(run(work)), seen];
        };
        const expected = await observe((work) => dataSource.transaction(work));
        expect(await observe((work) => locks.run('stock:1', () => work(dataSource.manager)))).toEqual(
          expected,
        );
      },
    );

    it('says so when an error comes after the commit', async () => {
      const { dataSource, shop } = await start(mode);
      dataSource.subscribers.push({ afterTransactionCommit: () => Promise.reject(new Error('no mail')) });
      await expect(shop.add()).rejects.toThrow(/no mail.*was committed/);
      expect(await quantity()).toBe(1);
    });

    it('keeps parallel query runners apart, with the locked calls that get them', async () => {
      const { dataSource, locks, shop } = await start(mode);
      const item = (index: number) =>
        byHand(dataSource, async ({ manager }) => {
          await manager.insert(Order, { buyer: String(index) });
          await shop.add(manager);
          if (index === 0) throw new Error('no');
          await shop.add();
        });
      expect(await locks.run('cart', () => times(3, (index) => outcome(item(index))))).toEqual([
        'no',
        'fine',
        'fine',
      ]);
      expect([await buyers(), await quantity()]).toEqual([['1', '2'], 4]);
    });

    it('treats a query runner’s rollback as TypeORM does, and drops its afterCommit', async () => {
      const { dataSource, locks } = await start(mode);
      const mail = jest.fn();
      await new Promise((resolve, reject) => {
        const work = async () => {
          await using runner = dataSource.createQueryRunner();
          await runner.startTransaction();
          afterCommit(mail);
          await runner.rollbackTransaction();
          expect(runner.isTransactionActive).toBe(false);
          afterCommit(() => resolve(undefined));
        };
        locks.run('cart', work).catch(reject);
      });
      expect(mail).not.toHaveBeenCalled();
    });

    it('waits for slow un-awaited saves, each with its own data', async () => {
      const { dataSource, locks } = await start(mode);
      dataSource.subscribers.push({
        beforeInsert: async ({ entity, queryRunner }) =>
          sleep(50).then(() => void ((entity as Order).buyer += String(queryRunner.data['by']))),
      });
      await locks.run(
        'cart',
        () => void times(3, (by) => dataSource.manager.save(Order, { buyer: String(by) }, { data: { by } })),
      );
      expect(await buyers()).toEqual(['00', '11', '22']);
    });

    it('finds the last holder’s row by a subquery in a transaction that has read', async () => {
      const { dataSource, locks } = await start(mode);
      const orders = dataSource.getRepository(Order);
      const look = async () => [
        await orders.exists(),
        await orders.findOne({ where: { buyer: 'a' }, relations: { stock: true } }),
      ];
      const seen = dataSource.transaction(async (manager) => {
        await manager.find(Stock);
        await bench.dataSource.manager.insert(Order, { buyer: 'a' });
        return locks.run('cart', look);
      });
      expect(await orConflict(seen)).toEqual(
        bench.unlessChecked([true, expect.objectContaining({ buyer: 'a' })]),
      );
    });

    it('lets a repository refer to the row of a call in the same transaction', async () => {
      const { dataSource, locks } = await start(mode);
      await dataSource.transaction(async () => {
        await locks.run('cart', () => dataSource.manager.insert(Stock, { id: 2, sku: 'desk', quantity: 1 }));
        await dataSource.query("INSERT INTO stock_order VALUES (1, 'a', 2)");
      });
      expect([await buyers(), warnings]).toEqual([['a'], []]);
    });

    it('stores no part of a save whose error is caught', async () => {
      const { dataSource, locks } = await start(mode);
      const save = () =>
        dataSource.manager.save(Order, [{ buyer: 'a' }, { buyer: 'b'.repeat(99) }], { chunk: 1 });
      expect(await outcome(locks.run('cart', () => outcome(save())))).toMatch(/^LOCK_/);
      expect(await outcome(locks.run('cart', () => outcome(locks.run('cart', save))))).toBe('fine');
      expect(await buyers()).toEqual([]);
    });

    it.each(['save', 'remove'] as const)(
      'commits no part of a %s whose subscriber throws',
      async (method) => {
        const { dataSource, locks } = await start(mode);
        const old = await dataSource.manager.save(Order, { buyer: 'old' });
        const refuse = () => Promise.reject(new Error('no'));
        dataSource.subscribers.push({ afterInsert: refuse, afterRemove: refuse });
        const orders = dataSource.getRepository(Order);
        const change = () =>
          method === 'save' ? orders.save({ buyer: 'new' }) : orders.remove(orders.create(old));
        await expect(locks.run('cart', () => outcome(change()))).rejects.toThrow(
          'after a part of its writes',
        );
        await expect(locks.run('cart', () => void outcome(change()))).rejects.toThrow(
          'after a part of its writes',
        );
        expect(await buyers()).toEqual(['old']);
      },
    );

    it('commits nothing that a subscriber wrote for a save which it then refused', async () => {
      const { dataSource, locks } = await start(mode);
      dataSource.subscribers.push({
        beforeInsert: ({ manager }) =>
          manager.update(Stock, 1, { quantity: 1 }).then(() => Promise.reject(new Error('no'))),
      });
      await outcome(locks.run('cart', () => outcome(dataSource.manager.save(Order, { buyer: 'a' }))));
      expect(await quantity()).toBe(0);
    });

    it('goes on after a save that failed before its first write', async () => {
      const { dataSource, locks, shop } = await start(mode);
      dataSource.subscribers.push({ beforeInsert: () => Promise.reject(new Error('no')) });
      await locks.run('cart', () =>
        outcome(dataSource.manager.save(Order, { buyer: 'a' })).then(() => shop.add()),
      );
      expect([await buyers(), await quantity()]).toEqual([[], 1]);
    });

    it.each([
      ['fails when it writes', true, expect.stringMatching(/^LOCK_/)],
      ['writes elsewhere, and warns', false, 'fine'],
    ])('%s after reading what a query runner has rolled back', async (_, writes, expected) => {
      const { dataSource, locks } = await start(mode);
      const [written, read, mail] = [gate(), gate(), jest.fn()];
      const listener = () =>
        byHand(dataSource, async ({ manager }) => {
          await manager.update(Stock, 1, { quantity: 100 });
          written.open();
          await read.passed;
          throw new Error('no');
        });
      const call = locks.run('cart', async () => {
        const listening = outcome(listener());
        await written.passed;
        const stock = await dataSource.manager.findOneByOrFail(Stock, { id: 1 });
        afterCommit(mail);
        read.open();
        await listening;
        if (writes) await dataSource.manager.update(Stock, 1, { quantity: stock.quantity + 1 });
        else await dataSource.manager.insert(Order, { buyer: 'log' });
      });
      expect([await outcome(call), await quantity()]).toEqual([expected, 0]);
      if (!writes)
        await eventually('a warning', () => String(warnings).includes('afterCommit() was dropped'));
      expect(warnings).toContainEqual(expect.stringContaining('a read beside it'));
      expect(mail).not.toHaveBeenCalled();
    });

    it('warns once of a write through another data source', async () => {
      const { locks } = await start(mode);
      const other = await bench.openDataSource();
      const write = () => other.manager.save(Order, { buyer: 'a' });
      await locks.run('cart', () => Promise.all([quantity(), outsideLocks(write)]));
      expect(warnings).toEqual([]);
      await times(2, () => locks.run('cart', write));
      expect(warnings).toEqual([expect.stringContaining('outside its transaction')]);
    });

    it('keeps its locks while long queries fill the pool', async () => {
      const { dataSource, locks } = await start(mode, { poolSize: 3 });
      const slow = () => dataSource.query(`SELECT ${isPostgres ? 'pg_sleep' : 'SLEEP'}(4)`);
      expect(await times(3, (id) => outcome(locks.run(`report:${id}`, slow, { ttl: 3_000 })))).toEqual([
        'fine',
        'fine',
        'fine',
      ]);
    });

    it('stops writing when a procedure has ended the transaction', async () => {
      if (isPostgres) notRun('Applies to MariaDB only.');
      const { dataSource, locks, shop } = await start(mode);
      await dataSource.query('CREATE PROCEDURE IF NOT EXISTS wipe() TRUNCATE stock_order');
      await expect(
        locks.run('cart', () => dataSource.query('CALL wipe()').then(() => shop.add())),
      ).rejects.toThrow('ended its transaction');
      expect(await quantity()).toBe(0);
    });

    it('fails a call that would wait for its own caller', async () => {
      const { dataSource, shop } = await start(mode);
      const twice = dataSource.transaction(() =>
        shop.add().then(() => dataSource.transaction(() => shop.add())),
      );
      await expect(twice).rejects.toThrow('would wait for its own caller');
    });

    it('needs no second connection in a transaction, and leaves it as it was', async () => {
      const { dataSource, shop } = await start(mode, { poolSize: 1 });
      const limit = () => dataSource.query(`SELECT ${bench.timeouts}`);
      const before: unknown = await limit();
      await times(4, () => dataSource.transaction(() => shop.add()));
      await outcome(dataSource.transaction(() => shop.add().then(() => Promise.reject(new Error('no')))));
      expect([await quantity(), await limit(), warnings]).toEqual([4, before, []]);
    });
  });

  describe.each(['typeormLock', 'transaction: true', 'a plain lock'] as const)('and %s', (mode) => {
    it('reads around the query cache', async () => {
      const { dataSource, shop } = await start(mode, { more: { cache: true } });
      await dataSource.queryResultCache?.synchronize();
      await dataSource.manager.findOne(Stock, { where: { id: 1 }, cache: 600_000 });
      await times(10, () => shop.add(undefined, 600_000));
      expect(await quantity()).toBe(10);
    });

    it('reads from the master', async () => {
      const { url } = bench.server;
      const { dataSource, shop } = await start(mode, {
        more: { url: undefined, replication: { master: { url }, slaves: [{ url }] } },
      });
      const replica = jest.spyOn(dataSource.driver, 'obtainSlaveConnection');
      await shop.add();
      await dataSource.manager.find(Stock);
      expect(replica).toHaveBeenCalledTimes(1);
    });

    it('keeps a lock for a transaction by hand whose manager it gets', async () => {
      const { dataSource, shop } = await start(mode);
      await times(4, () =>
        byHand(dataSource, ({ manager }) =>
          shop
            .add(manager)
            .then(() => shop.add(manager))
            .then(() => sleep(30)),
        ),
      );
      expect([await quantity(), warnings]).toEqual([8, []]);
    });

    it('reports a snapshot that is older than the lock, and loses no update', async () => {
      const { dataSource, shop } = await start(mode);
      const late = async (manager: EntityManager) => {
        await manager.find(Stock);
        await outsideLocks(() => shop.add());
        await shop.add(manager);
      };
      const end = await outcome(
        isPostgres ? dataSource.transaction('REPEATABLE READ', late) : dataSource.transaction(late),
      );
      expect(await quantity()).toBe(end === 'fine' ? 2 : 1);
      expect([...warnings, end]).toContainEqual(
        expect.stringMatching(
          isPostgres ? /LOCK_CONFIGURATION|LOCK_UNAVAILABLE/ : /older than the lock|LOCK_UNAVAILABLE/,
        ),
      );
    });
  });

  it.each<[string, (manager: EntityManager, quantity: number) => Promise<unknown>]>([
    ['save', (manager, quantity) => manager.save(Stock, { id: 1, quantity })],
    ['update', (manager, quantity) => manager.update(Stock, 1, { quantity })],
    ['transaction', (manager, quantity) => manager.transaction((own) => own.update(Stock, 1, { quantity }))],
    ['query', (manager, quantity) => manager.query(`UPDATE stock SET quantity = ${quantity}`)],
  ])('keeps a plain lock until an un-awaited %s has ended', async (_, write) => {
    const { dataSource, locks } = await start('memoryLock');
    dataSource.subscribers.push({
      beforeQuery: ({ query }) => (/^UPDATE/.test(query) ? sleep(30) : undefined),
    });
    const add = async () => void write(dataSource.manager, (await quantity()) + 1);
    await times(5, () => locks.run('stock:1', add));
    expect(await locks.run('stock:1', quantity)).toBe(5);
  });

  it('refuses a read that misses the outer transaction’s write under its key', async () => {
    const { dataSource, locks } = await start('transaction: true');
    const count = (key: string) =>
      dataSource.transaction(() => locks.run(key, () => dataSource.manager.count(Order)));
    await dataSource.transaction(async (manager) => {
      await locks.run('orders:1', () => manager.insert(Order, { buyer: 'a' }), { transaction: false });
      await expect(count('orders:1')).rejects.toThrow('an update could be lost');
      expect(await count('orders:2')).toBe(0);
    });
    expect(await buyers()).toEqual(['a']);
  });

  it('writes no fence ahead of a transaction inside it that has the turn', async () => {
    const { dataSource, shop } = await start('transaction: true');
    const sessions = jest.spyOn(LockSession, 'of');
    const [innerHasTurn, outerWantsFence] = [gate(), gate()];
    await dataSource.transaction(async () => {
      const inner = dataSource.transaction(async () => {
        await shop.add().finally(() => innerHasTurn.open());
        await outerWantsFence.passed;
        await shop.add();
      });
      await innerHasTurn.passed;
      sessions.mockClear();
      const both = Promise.all([inner, shop.add()]);
      await eventually('the outer call joins', () => sessions.mock.calls.length > 0);
      await sessions.mock.results[0]?.value;
      outerWantsFence.open();
      await both;
    });
    expect(await quantity()).toBe(3);
  });

  it('lends the key to the subscriber of an un-awaited save', async () => {
    const { dataSource, locks, shop } = await start('memoryLock');
    dataSource.subscribers.push({ afterInsert: ({ manager }) => shop.add(manager) });
    const save = () => dataSource.manager.save(Order, { buyer: 'a' });
    const { saving } = await locks.run('stock:1', () => ({ saving: save() }), { ttl: 3_600_000 });
    await saving;
    expect(await quantity()).toBe(1);
  });

  it('releases a plain lock after its ttl when an un-awaited save hangs', async () => {
    const { dataSource, locks } = await start('memoryLock');
    const stuck = gate();
    dataSource.subscribers.push({ beforeInsert: () => stuck.passed });
    const save = () => dataSource.manager.save(Order, { buyer: 'a' });
    const { saving } = await locks.run('cart', () => ({ saving: save() }), { ttl: 100 });
    await locks.run('cart', () => stuck.open());
    await saving;
    expect(await buyers()).toEqual(['a']);
  });

  it('lets a transaction without locks write inside the loop over a short stream', async () => {
    const { dataSource } = await start('a plain lock');
    await dataSource.transaction(async (manager) => {
      const rows = await manager.createQueryBuilder(Stock, 'stock').stream();
      for await (const row of rows) await manager.insert(Order, { buyer: typeof row });
    });
    expect(await buyers()).toEqual(['object']);
  });

  it('fails a plain call that waits for a row of its own caller', async () => {
    if (!isPostgres) notRun('Applies to PostgreSQL only.');
    const { dataSource, shop } = await start('a plain lock');
    const stuck = dataSource.transaction((manager) =>
      manager.update(Stock, 1, { quantity: 5 }).then(() => shop.add()),
    );
    await expect(stuck).rejects.toThrow('would wait for its own caller');
  });

  it('lets a transaction without locks restart its nested transaction', async () => {
    const { dataSource } = await start('a plain lock');
    const dryRun = async (manager: EntityManager) => {
      await manager.insert(Order, { buyer: 'tried' });
      await manager.queryRunner?.rollbackTransaction();
      await manager.queryRunner?.startTransaction();
    };
    await dataSource.transaction((manager) =>
      manager.insert(Order, { buyer: 'a' }).then(() => manager.transaction(dryRun)),
    );
    expect(await buyers()).toEqual(['a']);
  });

  it.each(['typeormLock', 'a plain lock', 'memoryLock', 'quorumLock'] as const)(
    'leaves no key of a skipped call closed with %s',
    async (mode) => {
      const { locks } = await start(mode);
      await using busy = await locks.acquire('b');
      expect(
        await locks.run(['a', busy.key], () => 'ran', { whenBusy: 'skip', holdAtLeast: 600_000 }),
      ).toBeUndefined();
      expect(await locks.run('a', () => 'ran', { whenBusy: 'skip' })).toBe('ran');
    },
  );
});
