import type { Readable } from 'node:stream';
import {
  type DataSource,
  type EntityManager,
  EntitySubscriberInterface,
  EventSubscriber,
  type InsertEvent,
} from 'typeorm';
import { eventually } from '../../support/eventually';
import { describeWithTwin, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { Order, Stock } from '../../support/typeorm/stock.entity';
import type { StrategyLease } from '../../../libs/lock/src/contracts/lock-strategy';
import { gate } from '../../../libs/lock/src/testing/strategy-contract/assertions';

/** Writes a row of its own whenever an order is inserted. */
@EventSubscriber()
class OrderSubscriber implements EntitySubscriberInterface<Order> {
  listenTo(): typeof Order {
    return Order;
  }

  async afterInsert({ manager, entity }: InsertEvent<Order>): Promise<void> {
    if (entity.buyer === 'watched') await manager.insert(Order, { buyer: 'by the subscriber' });
  }
}

/** What adds one order, in a way of its own. */
type Write = (parts: { dataSource: DataSource; early: EarlyObjects }) => Promise<unknown>;

/** Made before any lock was taken, as injected repositories are. */
interface EarlyObjects {
  readonly orders: ReturnType<typeof earlyObjects>['orders'];
  readonly custom: ReturnType<typeof earlyObjects>['custom'];
  readonly manager: EntityManager;
}

function earlyObjects(dataSource: DataSource) {
  const orders = dataSource.getRepository(Order);
  const custom = orders.extend({
    order(buyer: string) {
      return this.insert({ buyer });
    },
  });
  return { orders, custom, manager: dataSource.manager };
}

const WRITES: Readonly<Record<string, Write>> = {
  'a repository made before the lock': ({ early }) => early.orders.save({ buyer: 'a' }),
  'a repository made inside it': ({ dataSource }) => dataSource.getRepository(Order).insert({ buyer: 'a' }),
  'a custom repository': ({ early }) => early.custom.order('a'),
  'the default manager': ({ early }) => early.manager.save(Order, { buyer: 'a' }),
  'the manager’s own query': ({ early }) =>
    early.manager.query("INSERT INTO stock_order (buyer) VALUES ('a')"),
  'a query builder of a repository': ({ early }) =>
    early.orders.createQueryBuilder().insert().values({ buyer: 'a' }).execute(),
  'a query builder of the data source': ({ dataSource }) =>
    dataSource.createQueryBuilder().insert().into(Order).values({ buyer: 'a' }).execute(),
  'dataSource.query': ({ dataSource }) => dataSource.query("INSERT INTO stock_order (buyer) VALUES ('a')"),
  'the tag dataSource.sql': ({ dataSource }) => dataSource.sql`INSERT INTO stock_order (buyer) VALUES ('a')`,
  'active record': () => Object.assign(new Order(), { buyer: 'a' }).save(),
  'active record’s static methods': () => Order.insert({ buyer: 'a' }),
  'an upsert': ({ early }) => early.orders.upsert({ id: 1_000, buyer: 'a' }, ['id']),
  'dataSource.transaction': ({ dataSource }) =>
    dataSource.transaction((manager) => manager.insert(Order, { buyer: 'a' })),
  'manager.transaction': ({ early }) =>
    early.manager.transaction((manager) => manager.getRepository(Order).insert({ buyer: 'a' })),
  'a transaction in a transaction': ({ dataSource }) =>
    dataSource.transaction((manager) => manager.transaction((inner) => inner.insert(Order, { buyer: 'a' }))),
  'a query runner of its own': async ({ dataSource }) => {
    const runner = dataSource.createQueryRunner();
    await runner.connect();
    await runner.startTransaction();
    await runner.manager.insert(Order, { buyer: 'a' });
    await runner.commitTransaction();
    await runner.release();
  },
  'a query runner with await using': async ({ dataSource }) => {
    await using runner = dataSource.createQueryRunner();
    await runner.startTransaction();
    await runner.manager.insert(Order, { buyer: 'a' });
  },
  'many at once': ({ early }) => Promise.all([1, 2, 3, 4].map(() => early.orders.insert({ buyer: 'a' }))),
};

describeWithTwin('MariaDB', 'queries inside a lock', (bench, isPostgres) => {
  let outside: DataSource;
  let dataSource: DataSource;

  beforeAll(async () => {
    outside = bench.dataSource;
  });

  beforeEach(async () => {
    await outside.query('DELETE FROM stock_order');
    await outside.query('DELETE FROM stock');
    await outside.getRepository(Stock).insert({ id: 1, sku: 'chair', quantity: 10 });
    // Two connections: what does not join finds one, and shows.
    dataSource = await bench.openDataSource({ poolSize: 3, more: { subscribers: [OrderSubscriber] } });
  });

  const lock = (name = 'stock:1'): Promise<StrategyLease> =>
    bench.strategy({ resources: { stock: Stock } }, dataSource).acquire(lockRequest(name));
  const ordersOutside = (): Promise<number> => outside.getRepository(Order).count();

  it.each(Object.entries(WRITES))('join by %s: undone by a rollback, kept by a commit', async (_, write) => {
    const early = earlyObjects(dataSource);
    for (const kept of [false, true]) {
      const lease = await lock();
      await lease.transaction?.run(async () => {
        await write({ dataSource, early });
        expect(await early.orders.count()).toBeGreaterThan(0);
        expect(await ordersOutside()).toBe(0);
      });
      if (kept) await lease.transaction?.commit();
      await lease.release();
      expect((await ordersOutside()) > 0).toBe(kept);
    }
  });

  it('join by what subscribers, lazy relations and streams do', async () => {
    const lease = await lock();
    await lease.transaction?.run(async () => {
      const orders = dataSource.getRepository(Order);
      const order = orders.create({ buyer: 'watched' });
      order.stock = Promise.resolve(await dataSource.getRepository(Stock).findOneByOrFail({ id: 1 }));
      await orders.save(order);
      expect(await orders.countBy({ buyer: 'by the subscriber' })).toBe(1);
      const stock = await dataSource.getRepository(Stock).findOneByOrFail({ id: 1 });
      expect(await stock.orders).toHaveLength(1);
      const stream = (await orders.createQueryBuilder('o').stream()) as unknown as Readable;
      let rows = 0;
      for await (const row of stream) rows += row === undefined ? 0 : 1;
      expect(rows).toBe(2);
    });
    expect(await ordersOutside()).toBe(0);
    await lease.release();
    expect(await ordersOutside()).toBe(0);
  });

  it('undo only themselves in a nested transaction that fails', async () => {
    const lease = await lock();
    await lease.transaction?.run(async () => {
      await dataSource.getRepository(Order).insert({ buyer: 'stays' });
      const nested = dataSource.transaction(async (manager) => {
        await manager.insert(Order, { buyer: 'goes' });
        throw new Error('enough');
      });
      await expect(nested).rejects.toThrow('enough');
    });
    await lease.transaction?.commit();
    await lease.release();
    expect(await outside.getRepository(Order).find()).toMatchObject([{ buyer: 'stays' }]);
  });

  /** After a repository's write, subscribers hear of a nested commit at once, and not only when the call has ended. */
  const inSavepoint = (work: (manager: EntityManager) => Promise<unknown>) =>
    dataSource.manager.delete(Order, -1).then(() => dataSource.transaction(work));

  it('go on after a nested transaction whose subscriber throws', async () => {
    const lease = await lock();
    await lease.transaction?.run(async () => {
      dataSource.subscribers.push({
        afterTransactionCommit: () => {
          dataSource.subscribers.pop();
          throw new Error('not sent');
        },
      });
      const nested = inSavepoint((manager) => manager.insert(Order, { buyer: 'nested' }));
      await expect(nested).rejects.toThrow('not sent');
      await dataSource.getRepository(Order).insert({ buyer: 'after' });
    });
    expect(await outcome(lease.transaction?.commit() ?? Promise.resolve())).toBe('fine');
    await lease.release();
    expect(await ordersOutside()).toBe(2);
  });

  it('lose the lock on PostgreSQL when a query fails after a nested transaction', async () => {
    const lease = await lock();
    await lease.transaction?.run(async () => {
      dataSource.subscribers.push({
        afterTransactionCommit: async ({ manager }) => {
          dataSource.subscribers.pop();
          await manager.query('SELECT * FROM no_such_table');
        },
      });
      await outcome(inSavepoint((manager) => manager.insert(Order, { buyer: 'nested' })));
      expect(lease.isLost).toBe(isPostgres);
    });
    await lease.release();
  });

  it('lose everything when a nested transaction undoes a lock that is still held', async () => {
    const strategy = bench.strategy({}, dataSource);
    const lease = await strategy.acquire(lockRequest('outer'));
    await lease.transaction?.run(async () => {
      const runner = dataSource.createQueryRunner();
      await runner.startTransaction();
      const nested = await strategy.acquire(lockRequest('inner')); // as a parallel call would
      await runner.rollbackTransaction();
      expect(nested.isLost).toBe(true);
      expect(await outcome(dataSource.getRepository(Order).insert({ buyer: 'a' }))).toBe('LOCK_LOST');
    });
    expect(await outcome(lease.transaction?.commit() ?? Promise.resolve())).toBe('LOCK_LOST');
    await lease.release();
  });

  it('take away only a nested lock whose nested transaction fails', async () => {
    const strategy = bench.strategy({}, dataSource);
    const lease = await strategy.acquire(lockRequest('outer'));
    await lease.transaction?.run(async () => {
      const runner = dataSource.createQueryRunner();
      await runner.startTransaction();
      const nested = await strategy.acquire(lockRequest('inner'));
      await outcome(runner.query('SELECT * FROM no_such_table'));
      expect(nested.isLost).toBe(isPostgres);
      await nested.release();
      await runner.rollbackTransaction();
      await dataSource.getRepository(Order).insert({ buyer: 'a' });
    });
    await lease.transaction?.commit();
    await lease.release();
    expect(await ordersOutside()).toBe(1);
  });

  it('lose the lock inside the loop over a stream, where they would wait for ever', async () => {
    const rows = Array.from({ length: 2_000 }, (_, buyer) => ({ buyer: String(buyer) }));
    await outside.getRepository(Order).insert(rows);
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('loop', { ttl: 1_000 }));
    const reading = lease.transaction?.run(async () => {
      const orders = dataSource.getRepository(Order);
      const rows = (await orders.createQueryBuilder().stream())[Symbol.asyncIterator]();
      while ((await rows.next()).done !== true) await orders.insert({ buyer: 'copy' });
    });
    expect(await outcome(reading ?? Promise.resolve())).toBe('LOCK_LOST');
    expect(String(lease.signal.reason)).toContain('waiting for a stream');
    await lease.release();
    await (await bench.strategy({}, outside).acquire(lockRequest('loop'))).release();
  });

  it('may come from a subscriber that runs one after each query', async () => {
    const subscriber: EntitySubscriberInterface = {
      async afterQuery({ query, manager }) {
        if (query.startsWith('INSERT')) await manager.query('SELECT 1');
      },
    };
    dataSource.subscribers.push(subscriber);
    const lease = await lock();
    await lease.transaction?.run(() => dataSource.getRepository(Order).insert({ buyer: 'a' }));
    dataSource.subscribers.pop();
    await lease.transaction?.commit();
    await lease.release();
    expect(await ordersOutside()).toBe(1);
  });

  it('and locks are refused when the transaction around them was lost', async () => {
    const strategy = bench.strategy({}, dataSource);
    const lease = await strategy.acquire(lockRequest('outer'));
    await lease.transaction?.run(async () => {
      await bench.strategy({}, outside).forceRelease?.('outer');
      await eventually('it notices the loss', () => lease.isLost === true);
      expect(await outcome(strategy.acquire(lockRequest('inner')))).toBe('LOCK_LOST');
    });
    await lease.release();
  });

  it('go on when two nested locks are busy at the same time', async () => {
    const others = bench.strategy({}, outside);
    const held = [await others.acquire(lockRequest('one')), await others.acquire(lockRequest('two'))];
    const strategy = bench.strategy({}, dataSource);
    const lease = await strategy.acquire(lockRequest('outer'));
    await lease.transaction?.run(async () => {
      const calls = ['one', 'two'].map((key) =>
        outcome(strategy.acquire(lockRequest(key, { waitTime: 1_500 }))),
      );
      expect(await Promise.all(calls)).toEqual(['LOCK_BUSY', 'LOCK_BUSY']);
      await dataSource.getRepository(Order).insert({ buyer: 'a' });
    });
    await lease.transaction?.commit();
    for (const each of [lease, ...held]) await each.release();
    expect(await ordersOutside()).toBe(1);
  });

  it('wait on for a nested lock when a parallel call gives up', async () => {
    const holder = await bench.strategy({}, outside).acquire(lockRequest('one'));
    const strategy = bench.strategy({}, dataSource);
    const lease = await strategy.acquire(lockRequest('outer'));
    await lease.transaction?.run(async () => {
      const waiting = outcome(strategy.acquire(lockRequest('one')));
      const abort = new AbortController();
      const queued = outcome(strategy.acquire(lockRequest('two', { signal: abort.signal })));
      await eventually(
        'the first waits',
        async () => (await strategy.inspect?.('one'))?.waiters.length === 1,
      );
      abort.abort(new Error('gave up'));
      expect(await queued).toBe('gave up');
      await holder.release();
      expect(await waiting).toBe('fine');
    });
    await lease.release();
  });

  it('stay when a nested transaction undoes no lock that is still held', async () => {
    const strategy = bench.strategy({}, dataSource);
    const lease = await strategy.acquire(lockRequest('outer'));
    await lease.transaction?.run(async () => {
      const runner = dataSource.createQueryRunner();
      await runner.startTransaction();
      await strategy.acquire(lockRequest('kept'));
      await runner.commitTransaction();
      await runner.startTransaction();
      await (await strategy.acquire(lockRequest('released'))).release();
      await runner.rollbackTransaction();
      await dataSource.getRepository(Order).insert({ buyer: 'a' });
    });
    await lease.transaction?.commit();
    await lease.release();
    expect(await ordersOutside()).toBe(1);
  });

  it('use one connection, so that a pool of one is enough, nested locks included', async () => {
    const single = await bench.openDataSource({ poolSize: 1 });
    const strategy = bench.strategy({ resources: { stock: Stock } }, single);
    await strategy.connect?.();
    const lease = await strategy.acquire(lockRequest('stock:1'));
    await lease.transaction?.run(async () => {
      const nested = await strategy.acquire(lockRequest('inner'));
      await nested.transaction?.run(() => single.getRepository(Order).insert({ buyer: 'a' }));
      await nested.transaction?.commit();
      await nested.release();
    });
    expect(await ordersOutside()).toBe(0);
    await lease.transaction?.commit();
    await lease.release();
    expect(await ordersOutside()).toBe(1);
  });

  it('of a nested lock keep it until the outer transaction ended', async () => {
    const strategy = bench.strategy({ resources: { stock: Stock } }, dataSource);
    const other = bench.strategy({}, outside);
    const lease = await strategy.acquire(lockRequest('stock:1'));
    await lease.transaction?.run(async () => {
      const nested = await strategy.acquire(lockRequest('inner'));
      expect(nested.token).toBeDefined();
      await nested.release();
    });
    expect(await outcome(other.acquire(lockRequest('inner', { waitTime: 500 })))).toBe('LOCK_BUSY');
    await lease.transaction?.commit();
    await lease.release();
    expect(await outcome(other.acquire(lockRequest('inner', { waitTime: 0 })))).toBe('fine');
  });

  it('go on in the transaction when a nested lock is busy', async () => {
    const strategy = bench.strategy({ resources: { stock: Stock } }, dataSource);
    const holder = await bench.strategy({}, outside).acquire(lockRequest('inner'));
    const lease = await strategy.acquire(lockRequest('stock:1'));
    await lease.transaction?.run(async () => {
      const orders = dataSource.getRepository(Order);
      await orders.insert({ buyer: 'before' });
      const [nested] = await Promise.all([
        outcome(strategy.acquire(lockRequest('inner', { waitTime: 500 }))),
        ...[1, 2, 3].map(() => orders.insert({ buyer: 'meanwhile' })),
      ]);
      expect(nested).toBe('LOCK_BUSY');
      expect(await outcome(strategy.acquire(lockRequest('stock:404')))).toBe('LOCK_TARGET_NOT_FOUND');
      await orders.insert({ buyer: 'after' });
    });
    await lease.transaction?.commit();
    await lease.release();
    await holder.release();
    expect(await ordersOutside()).toBe(5);
  });

  it('of another data source stay outside', async () => {
    const lease = await lock();
    await lease.transaction?.run(() => outside.getRepository(Order).insert({ buyer: 'a' }));
    await lease.release();
    expect(await ordersOutside()).toBe(1);
  });

  it('of two data sources join the transaction of each', async () => {
    const second = await bench.openDataSource();
    const strategies = [bench.strategy({}, dataSource), bench.strategy({}, second)] as const;
    const first = await strategies[0].acquire(lockRequest('one'));
    await first.transaction?.run(async () => {
      const inner = await strategies[1].acquire(lockRequest('two'));
      await inner.transaction?.run(async () => {
        await dataSource.getRepository(Order).insert({ buyer: 'first' });
        await second.getRepository(Order).insert({ buyer: 'second' });
      });
      await inner.transaction?.commit();
      await inner.release();
      expect(await outside.getRepository(Order).find()).toMatchObject([{ buyer: 'second' }]);
    });
    await first.release();
    expect(await ordersOutside()).toBe(1);
  });

  describe('that are un-awaited', () => {
    it('after a rollback are rejected, and never reach the database', async () => {
      for (let round = 0; round < 10; round += 1) {
        const lease = await lock();
        const late: Promise<string>[] = [];
        const failing = lease.transaction?.run(async () => {
          const orders = dataSource.getRepository(Order);
          const sibling = async (delay: number): Promise<void> => {
            for (let turn = 0; turn < delay; turn += 1) await orders.count();
            await orders.insert({ buyer: 'late' });
            await orders.insert({ buyer: 'later' });
          };
          const failure = orders.count().then(() => Promise.reject(new Error('sold out')));
          const siblings = [0, 1, 2, 3].map((delay) => sibling(delay));
          late.push(...siblings.map(outcome));
          await Promise.all([failure, ...siblings]);
        });
        await expect(failing).rejects.toThrow('sold out');
        await lease.release();
        expect(await Promise.all(late)).toContain('LOCK_NOT_OWNED');
        expect(await ordersOutside()).toBe(0);
      }
    });

    it('after a commit run outside of the lock', async () => {
      expect(await leaveBehind('after the commit', () => outcome(insert('late')))).toEqual(['fine', 'fine']);
      expect(await ordersOutside()).toBe(2);
    });

    it('while the commit is under way run after it, outside of the lock', async () => {
      const [committed, found] = await leaveBehind('during the commit', find);
      expect(committed).toBe('fine');
      expect(found).toMatchObject([{ buyer: 'in time' }]);
    });

    it('while the commit is under way write after it', async () => {
      const late = (): Promise<string> => outcome(insert('late'));
      expect(await leaveBehind('during the commit', late)).toEqual(['fine', 'fine']);
      expect(await ordersOutside()).toBe(2);
    });

    it('after a commit that has failed are rejected', async () => {
      const leaveOpen = async (): Promise<void> => {
        const runner = dataSource.createQueryRunner();
        await runner.startTransaction();
        await runner.release();
      };
      const outcomes = await leaveBehind('during the commit', () => outcome(insert('late')), leaveOpen);
      expect(outcomes).toEqual(['LOCK_CONFIGURATION', 'LOCK_CONFIGURATION']);
      expect(await ordersOutside()).toBe(0);
    });

    /** Does work inside a lock whose un-awaited query begins later. Resolves to the outcome of the commit, and the late answer. */
    async function leaveBehind<T>(
      begin: 'during the commit' | 'after the commit',
      late: () => Promise<T>,
      work = () => insert('in time'),
    ): Promise<readonly [committed: string, answer: T | undefined]> {
      const lease = await lock();
      const start = gate();
      let answer: Promise<T> | undefined;
      await lease.transaction?.run(async () => {
        answer = start.passed.then(late);
        await work();
      });
      if (begin === 'during the commit') {
        jest.spyOn(dataSource.logger, 'logQuery').mockImplementationOnce(() => start.open());
      }
      const committed = await outcome(lease.transaction?.commit() ?? Promise.resolve());
      await lease.release();
      start.open();
      return [committed, await answer];
    }

    async function insert(buyer: string): Promise<void> {
      await dataSource.getRepository(Order).insert({ buyer });
    }

    function find(): Promise<Order[]> {
      return dataSource.getRepository(Order).find();
    }

    it('in an unread stream don’t delay the commit', async () => {
      const lease = await lock();
      await lease.transaction?.run(async () => {
        await dataSource
          .getRepository(Order)
          .insert(Array.from({ length: 500 }, () => ({ buyer: 'x'.repeat(60) })));
        await dataSource.getRepository(Order).createQueryBuilder('o').stream();
      });
      await lease.transaction?.commit();
      await lease.release();
      expect(await ordersOutside()).toBe(500);
      expect(await dataSource.getRepository(Order).count()).toBe(500);
    });
  });

  describe('that break the transaction', () => {
    it('make the commit fail when a nested transaction was left open', async () => {
      const lease = await lock();
      await lease.transaction?.run(async () => {
        const runner = dataSource.createQueryRunner();
        await runner.startTransaction();
        await runner.manager.insert(Order, { buyer: 'a' });
      });
      await expect(lease.transaction?.commit()).rejects.toMatchObject({ code: 'LOCK_CONFIGURATION' });
      await lease.release();
      expect(await ordersOutside()).toBe(0);
    });

    it('can’t end a transaction that they didn’t begin', async () => {
      const lease = await lock();
      await lease.transaction?.run(async () => {
        const runner = dataSource.createQueryRunner();
        await expect(runner.commitTransaction()).rejects.toThrow('Transaction is not started');
        await expect(runner.rollbackTransaction()).rejects.toThrow('Transaction is not started');
        await runner.release();
        await dataSource.getRepository(Order).insert({ buyer: 'a' });
      });
      expect(await ordersOutside()).toBe(0);
      await lease.transaction?.commit();
      await lease.release();
      expect(await ordersOutside()).toBe(1);
    });

    it('are refused on MariaDB if they would commit, as clear() does', async () => {
      const lease = await lock();
      await lease.transaction?.run(async () => {
        expect(await outcome(dataSource.getRepository(Order).clear())).toBe(
          isPostgres ? 'fine' : 'LOCK_CONFIGURATION',
        );
      });
      expect(await outcome(bench.strategy().acquire(lockRequest('stock:1', { waitTime: 0 })))).toBe(
        'LOCK_BUSY',
      );
      await lease.transaction?.commit();
      await lease.release();
    });

    it('leave the settings of their connection as they were', async () => {
      const single = await bench.openDataSource({ poolSize: 1 });
      const settings = isPostgres
        ? "SELECT current_setting('lock_timeout') AS a, current_setting('statement_timeout') AS b, current_setting('idle_in_transaction_session_timeout') AS c"
        : `SELECT ${bench.timeouts}`;
      const limits = await single.query<{ a: unknown; b: unknown }[]>(settings);
      const strategy = bench.strategy({}, single);
      const lease = await strategy.acquire(lockRequest('settings', { waitTime: 3_000 }));
      await lease.transaction?.run(async () => {
        const [inside] = await single.query<{ a: unknown; b: unknown }[]>(settings);
        expect({ a: inside?.a, b: inside?.b }).toEqual({ a: limits[0]?.a, b: limits[0]?.b });
      });
      await lease.transaction?.commit();
      await lease.release();
      expect(await single.query(settings)).toEqual(limits);
    });
  });
});
