import { Logger, type Provider } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { DistributedLock, LockModule, LockService, outsideLocks } from 'nestjs-distributed-lock';
import { replaceLocks } from 'nestjs-distributed-lock/testing';
import { lockedRow, type MappedResource, typeormLock, withLockedRows } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { describeOnDatabases, outcome } from '../../support/typeorm/lock-bench';
import { Stock } from '../../support/typeorm/stock.entity';

it('refuses an unknown mode', () => {
  expect(() => typeormLock({ resources: { stock: { entity: Stock, mode: 'shared' as never } } })).toThrow(
    'mode must be',
  );
});

describeOnDatabases('a mapped resource', (bench, isPostgres) => {
  let app: TestingModule | undefined;

  async function start(mapped: Partial<MappedResource>, providers: Provider[] = [], isReplaced = false) {
    const strategy = typeormLock({ resources: { stock: { entity: Stock, ...mapped } } });
    const builder = Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy, defaults: { waitTime: '1m' } })],
      providers: [{ provide: DataSource, useValue: bench.dataSource }, ...providers],
    });
    if (isReplaced) replaceLocks(builder);
    app = await (await builder.compile()).init();
    return app.get(LockService);
  }
  const find = () => bench.dataSource.manager.findOneByOrFail(Stock, { id: 1 });
  const addChild = () =>
    outsideLocks(() =>
      outcome(
        bench.dataSource.query(
          `INSERT INTO stock_order (buyer, ${bench.dataSource.driver.escape('stockId')}) VALUES ('ann', 1)`,
        ),
      ),
    );

  beforeEach(() => bench.dataSource.manager.save(Stock, { id: 1, sku: 'tea', quantity: 0 }));
  afterEach(async () => {
    jest.restoreAllMocks();
    await app?.close();
    app = undefined;
  });

  it('refuses holdAtLeast with a text column, unless each value has one spelling', async () => {
    class Mails {
      @DistributedLock('stock:<sku>', { holdAtLeast: '1h' })
      async send(sku: string): Promise<string> {
        return Promise.resolve(sku);
      }
    }
    await expect(start({ by: 'sku' }, [Mails])).rejects.toThrow(/Mails.send has holdAtLeast.* Stock.sku/);
    const locks = await start({ by: 'sku' });
    const send = (key: string, options = {}) =>
      outcome(locks.run(key, find, { holdAtLeast: '1h', waitTime: 0, ...options }));
    expect(await send('stock:tea')).toBe('LOCK_CONFIGURATION');
    expect([await send('mail:tea'), await send('mail:TEA')]).toEqual(['fine', 'LOCK_BUSY']);
    const typed = () => send('stock:tea', { normalize: false });
    expect([await typed(), await typed(), await locks.forceRelease('stock:tea')]).toEqual([
      'fine',
      'LOCK_BUSY',
      true,
    ]);
  });

  it('has one holdAtLeast for all spellings of a number', async () => {
    const locks = await start({});
    const send = (key: string) => outcome(locks.run(key, find, { holdAtLeast: '1h', waitTime: 0 }));
    expect([await send('stock:1'), await send('stock:01'), await locks.forceRelease('stock:1')]).toEqual([
      'fine',
      'LOCK_BUSY',
      true,
    ]);
  });

  it('locks by a unique column, and keeps a write without the key', async () => {
    const [locks, { manager }] = [await start({ by: 'sku' }), bench.dataSource];
    const { delivery } = await locks.run('stock:tea', async () => {
      const { id, quantity } = await lockedRow(Stock, 'tea');
      const delivery = outsideLocks(() => manager.increment(Stock, { id }, 'quantity', 10));
      await bench.untilWaiting('UPDATE');
      await manager.update(Stock, id, { quantity: quantity + 1 });
      return { delivery };
    });
    await delivery;
    expect(await find()).toMatchObject({ quantity: 11 });
    expect(await outcome(locks.run('stock:1', find))).toBe('LOCK_TARGET_NOT_FOUND');
  });

  it.each([
    ['quantity', 'is not unique'],
    ['colour', 'has no property'],
  ])('refuses to lock by %s', async (by, reason) => {
    await expect(start({ by })).rejects.toThrow(reason);
  });

  it.each([undefined, 'pessimistic_write'] as const)(
    'keeps a new child waiting with mode %s',
    async (mode) => {
      const locks = await start({ mode });
      const { child } = await locks.run('stock:1', async () => {
        const child = addChild();
        await bench.untilWaiting('INSERT');
        return { child };
      });
      expect(await child).toBe('fine');
    },
  );

  it('lets a new child pass with for_no_key_update, only on PostgreSQL', async () => {
    const end = start({ mode: 'for_no_key_update' }).then((locks) => locks.run('stock:1', addChild), String);
    expect(await end).toMatch(isPostgres ? 'fine' : 'only PostgreSQL');
  });

  it.each([
    ['id', ['stock', 'stock:<0>:reserve', 'stock:sync', 'stock:no-<0>']],
    ['sku', ['stock', 'stock:<0>:reserve']],
  ])('warns of the keys that can name no %s', async (by, impossible) => {
    class Shop {
      @DistributedLock([
        'stock',
        'stock:<0>:reserve',
        'stock:sync',
        'stock:no-<0>',
        'stock:<0>',
        'stock:7',
        'cart:<0>:a',
      ])
      async work(_id: number): Promise<void> {}
    }
    const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
    await start({ by }, [Shop]);
    expect(
      warn.mock.calls.map(([text]) => /^Shop.work can never lock "(.+?)"/.exec(String(text))?.[1]),
    ).toEqual(impossible);
  });

  it('names working cures for lockedRow() under replaceLocks', async () => {
    const locks = await start({}, [], true);
    const read = () => locks.run('stock:1', () => lockedRow(Stock));
    await expect(read()).rejects.toThrow(/Under replaceLocks.*findOneByOrFail.*withLockedRows/);
    expect([await locks.run('stock:1', find), await withLockedRows(find, read)]).toMatchObject([
      { id: 1 },
      { id: 1 },
    ]);
  });
});
