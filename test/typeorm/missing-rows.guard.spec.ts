/** What a caller gets if its key names no row of a mapped entity. */
import {
  ConsoleLogger,
  Controller,
  NotFoundException,
  Param,
  Post,
  type INestApplication,
} from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { DistributedLock, LockModule, LockService, outsideLocks } from 'nestjs-distributed-lock';
import { lockedRow, typeormLock, type TypeormLockSettings } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { printed } from '../support/printed';
import { describeWithTwin } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';

@Controller()
class Shop {
  @Post(':id')
  @DistributedLock('stock:<id>')
  async sell(@Param('id') id: string): Promise<string> {
    return id;
  }
}

const notFound = (values: object) => new NotFoundException(`No stock ${JSON.stringify(values)}.`);

describeWithTwin('MySQL', 'a key that names no row', (bench, isPostgres) => {
  let app: INestApplication;

  async function start(resources: TypeormLockSettings['resources']): Promise<LockService> {
    const module = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: typeormLock({ resources }) })],
      providers: [{ provide: DataSource, useValue: bench.dataSource }],
      controllers: [Shop],
    }).compile();
    module.useLogger(new ConsoleLogger());
    await (app = module.createNestApplication()).listen(0, '127.0.0.1');
    return app.get(LockService);
  }

  async function post(id: string): Promise<string> {
    const response = await fetch(`${await app.getUrl()}/${encodeURIComponent(id)}`, { method: 'POST' });
    return `${response.status} ${response.ok ? '' : ((await response.json()) as Error).message}`;
  }

  beforeEach(async () => {
    await bench.dataSource.createQueryBuilder().delete().from(Stock).execute();
    await bench.dataSource.manager.insert(Stock, { id: 1, sku: 'tea', quantity: 0 });
  });
  afterEach(() => app.close());

  const IDS = ['2', 'tea', '1abc', '1.0', '2147483648', '9'.repeat(25), 'a:b'];

  it('gives status 404, also if the column can’t hold its value', async () => {
    await start({ stock: Stock });
    expect(await Promise.all(['1', ...IDS].map(post))).toEqual(['201 ', ...IDS.map(() => '404 Not found.')]);
  });

  it('gives the error of notFound, which gets the values by their properties', async () => {
    await start({ stock: { entity: Stock, notFound } });
    expect(await Promise.all(IDS.map(post))).toEqual(IDS.map((id) => `404 No stock {"id":"${id}"}.`));
  });

  it('is logged once per method, with a column for by, if the column can’t hold its value', async () => {
    await start({ stock: { entity: Stock, notFound } });
    await post('2');
    expect(printed()).not.toContain('WARN');
    for (const id of ['tea', 'cup']) await post(id);
    expect(printed().match(/WARN.*/g)).toEqual([
      expect.stringMatching(
        /Shop.sell got the key "stock:tea", .*\{ stock: \{ entity: Stock, by: 'sku' \} \}/,
      ),
    ]);
  });

  it('gives that error for a later key, a nested call, several columns, acquire() and lockedRow()', async () => {
    const locks = await start({
      stock: { entity: Stock, notFound },
      item: { entity: Stock, by: ['id', 'sku'], notFound },
    });
    const never = () => Promise.reject(new Error('It ran.'));
    const deleting = () => bench.dataSource.manager.delete(Stock, 1).then(() => lockedRow(Stock));
    const calls = {
      '{"id":"2"}': () => locks.run(['cart:1', 'stock:1', 'stock:2'], never),
      '{"id":"x"}': () => locks.run(['cart:1', 'stock:x'], never),
      '{"id":"3"}': () => locks.run('cart:1', () => locks.run('stock:3', never)),
      '{"id":"1","sku":"cup"}': () => locks.run('item:1:cup', never),
      '{"id":"4"}': () => locks.acquire('stock:4'),
      '{"id":"1"}': () => locks.run('stock:1', deleting),
    };
    for (const [values, call] of Object.entries(calls))
      await expect(call()).rejects.toThrow(`No stock ${values}.`);
    expect(await post('1')).toBe('201 ');
  });

  it('rolls back a caller that lists the class of that error in noRollbackFor', async () => {
    const throwing = (values: object): never => {
      throw notFound(values);
    };
    const locks = await start({
      stock: { entity: Stock, notFound },
      item: { entity: Stock, notFound: throwing },
    });
    const { manager } = bench.dataSource;
    for (const target of ['stock:2', 'item:2']) {
      const transfer = () => manager.update(Stock, 1, { quantity: 5 }).then(() => locks.run(target, () => 1));
      const call = locks.run('cart:1', transfer, { noRollbackFor: [NotFoundException] });
      await expect(call).rejects.toThrow('No stock');
      expect(await manager.findOneBy(Stock, { id: 1 })).toMatchObject({ quantity: 0 });
    }
  });

  it('rolls back such a caller also if it made the inner call in outsideLocks()', async () => {
    const locks = await start({ stock: { entity: Stock, notFound } });
    const { manager } = bench.dataSource;
    const credit = () => outsideLocks(() => locks.run('stock:2', () => 1));
    const transfer = () => manager.update(Stock, 1, { quantity: 5 }).then(credit);
    await expect(locks.run('cart:1', transfer, { noRollbackFor: [NotFoundException] })).rejects.toThrow(
      'No stock',
    );
    expect(await manager.findOneBy(Stock, { id: 1 })).toMatchObject({ quantity: 0 });
  });

  it('rolls back such a caller also if the row was found missing before the caller began', async () => {
    const locks = await start({ stock: { entity: Stock, notFound } });
    const { manager } = bench.dataSource;
    const cachedLookup = locks.run('stock:2', () => 1);
    await cachedLookup.catch(() => undefined);
    const transfer = () => manager.update(Stock, 1, { quantity: 5 }).then(() => cachedLookup);
    await expect(locks.run('cart:1', transfer, { noRollbackFor: [NotFoundException] })).rejects.toThrow(
      'No stock',
    );
    expect(await manager.findOneBy(Stock, { id: 1 })).toMatchObject({ quantity: 0 });
  });

  describe('with a constant as the error of notFound', () => {
    const refusal = new NotFoundException('No such login.');
    const quantity = async () => (await bench.dataSource.manager.findOneByOrFail(Stock, { id: 1 })).quantity;

    /** Returns a locked method that writes and then goes on with `next`. A row has been missing before. */
    async function startAfterMiss() {
      const locks = await start({ stock: { entity: Stock, notFound: () => refusal } });
      const miss = () => locks.run('stock:2', () => 1);
      await expect(miss()).rejects.toBe(refusal);
      const write = () => bench.dataSource.manager.update(Stock, 1, { quantity: 5 });
      const writeAnd = (next: () => Promise<unknown>) =>
        locks.run('cart:1', () => write().then(next), { noRollbackFor: [NotFoundException] });
      return { miss, writeAnd };
    }

    it('keeps the writes of a method that throws the constant itself', async () => {
      const { writeAnd } = await startAfterMiss();
      await expect(writeAnd(() => Promise.reject(refusal))).rejects.toBe(refusal);
      expect(await quantity()).toBe(5);
    });

    it.each<[string, (miss: () => Promise<unknown>) => Promise<unknown>]>([
      ['a nested call', (miss) => miss()],
      ['a nested transaction', (miss) => bench.dataSource.transaction(miss)],
      ['outsideLocks()', (miss) => outsideLocks(miss)],
    ])('undoes the writes of a method that meets a missing row in %s, and logs why', async (_, around) => {
      const { miss, writeAnd } = await startAfterMiss();
      await expect(writeAnd(() => around(miss))).rejects.toBe(refusal);
      expect(await quantity()).toBe(0);
      expect(printed()).toContain('notFound: () => new NotFoundException()');
    });
  });

  it('stays a LockKeyError if it has too many or too few values', async () => {
    const locks = await start({ stock: { entity: Stock, notFound } });
    for (const key of ['stock', 'stock:1:reviews'])
      await expect(locks.run(key, () => 1)).rejects.toMatchObject({ code: 'LOCK_KEY' });
  });

  it('says what notFound must be, if that is a class or returns no error', async () => {
    const withClass = () =>
      typeormLock({ resources: { stock: { entity: Stock, notFound: NotFoundException as never } } });
    expect(withClass).toThrow('notFound must be a function that returns an error');
    const locks = await start({ stock: { entity: Stock, notFound: () => 'Not found.' as never } });
    await expect(locks.run('stock:2', () => 1)).rejects.toThrow('notFound must return an error');
  });

  it('leaves no unhandled rejection if notFound is async', async () => {
    const rejecting = (values: object) => Promise.reject(notFound(values)) as never;
    const locks = await start({ stock: { entity: Stock, notFound: rejecting } });
    await expect(locks.run('stock:2', () => 1)).rejects.toThrow('notFound must return an error');
  });

  if (isPostgres) {
    it('is no missing row if a policy can’t read its own setting', async () => {
      const locks = await start({ stock: { entity: Stock, notFound } });
      const table = bench.dataSource.getMetadata(Stock).tableName;
      // A view stands in for the policy, which the owner of a table would bypass.
      await bench.dataSource.query(
        `ALTER TABLE "${table}" RENAME TO all_stock; CREATE VIEW "${table}" AS SELECT * FROM all_stock ` +
          "WHERE coalesce(current_setting('app.tenant', true), '')::int > 0",
      );
      try {
        await expect(locks.run('stock:1', () => 1)).rejects.toThrow('invalid input syntax');
      } finally {
        await bench.dataSource.query(`DROP VIEW "${table}"; ALTER TABLE all_stock RENAME TO "${table}"`);
      }
    });
  }
});
