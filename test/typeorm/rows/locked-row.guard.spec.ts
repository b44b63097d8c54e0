import { Injectable } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { DistributedLock, LockModule, LockService, memoryLock, outsideLocks } from 'nestjs-distributed-lock';
import { withoutLocks } from 'nestjs-distributed-lock/testing';
import { lockedRow, typeormLock, withLockedRows } from 'nestjs-distributed-lock/typeorm';
import {
  AfterLoad,
  ChildEntity,
  Column,
  CreateDateColumn,
  DataSource,
  DeleteDateColumn,
  Entity,
  ManyToOne,
  PrimaryColumn,
  TableInheritance,
  VirtualColumn,
} from 'typeorm';
import { describeOnDatabases, orConflict, outcome } from '../../support/typeorm/lock-bench';
import { Order, Stock } from '../../support/typeorm/stock.entity';
import { MappedRows } from '../../../libs/lock/src/data-layers/typeorm/rows/mapped-rows';

class Size {
  @Column({ type: 'int' }) width!: number;
}

@Entity({ name: 'wide item', orderBy: { id: 'DESC' } })
class Item {
  @PrimaryColumn({ type: 'bigint', name: 'item_id' }) id!: string;
  @Column({ type: 'varchar', length: 9, name: 'taken' }) title!: string;
  @Column({ type: 'decimal', precision: 9, scale: 2, transformer: { from: Number, to: String } })
  price!: number;
  @Column({ type: 'json' }) tags!: { list: string[] };
  @Column({ type: 'boolean' }) isNew!: boolean;
  @Column({ type: 'date' }) day!: string;
  @Column({ type: 'varchar', length: 9, select: false }) secret!: string;
  @Column(() => Size) size!: Size;
  @CreateDateColumn() createdAt!: Date;
  @DeleteDateColumn() deletedAt!: Date | null;
  @VirtualColumn({ type: 'int', query: () => 'SELECT max(id) FROM stock' }) lastStock!: number;
  loads = 0;

  @AfterLoad()
  async count(): Promise<void> {
    await Promise.resolve();
    this.loads += 1;
  }
}

class Furniture {
  @PrimaryColumn({ type: 'varchar', length: 9 }) id!: string;
}

@Entity({ name: 'shelf' })
@TableInheritance({ column: { type: 'varchar', name: 'kind' } })
class Shelf extends Furniture {}

@ChildEntity()
class Cooler extends Shelf {
  @ManyToOne(() => Stock, { eager: true }) stock!: Stock;
}

/** The table `stock`, before the migration that adds a column. */
@Entity({ name: 'stock', synchronize: false })
class LaterStock {
  @PrimaryColumn({ type: 'int' }) id!: number;
  @Column({ type: 'int' }) missing!: number;
}

const BIG = '9007199254740993';

describeOnDatabases('lockedRow', (bench, isPostgres) => {
  let app: TestingModule;
  let locks: LockService;
  let dataSource: DataSource;
  const sent: string[] = [];

  beforeEach(async () => {
    const logger = {
      logQuery: (sql: string) => sent.push(sql),
      logQueryError() {},
      logSchemaBuild() {},
      log() {},
    };
    dataSource = await bench.openDataSource({
      more: { entities: [Stock, Order, Item, Shelf, Cooler, LaterStock], logger, supportBigNumbers: true },
    });
    const resources = { stock: Stock, item: Item, shelf: Shelf, cooler: Cooler, later: LaterStock };
    app = await Test.createTestingModule({
      imports: [
        LockModule.forRoot({ strategy: typeormLock({ resources }), strategies: { memory: memoryLock() } }),
      ],
      providers: [{ provide: DataSource, useValue: dataSource }],
    }).compile();
    app.useLogger(false);
    locks = (await app.init()).get(LockService);
    await dataSource.manager.save(
      Stock,
      [1, 2].map((id) => ({ id, sku: `sku-${id}`, quantity: 10 * id })),
    );
  });

  afterEach(() => app.close());

  beforeAll(async () => {
    const source = await bench.openDataSource({ more: { entities: [Stock, Order, Item, Shelf, Cooler] } });
    await source.synchronize();
    const item = {
      title: 'é?',
      price: 1.5,
      tags: { list: ['a'] },
      isNew: true,
      day: '2020-02-29',
      secret: 's',
    };
    await source.manager.insert(Item, [
      { ...item, id: BIG, size: { width: 3 } },
      { ...item, id: '2', size: { width: 4 }, deletedAt: new Date() },
    ]);
    await source.manager.insert(Stock, { id: 1, sku: 'sku-1', quantity: 0 });
    await source.manager.insert(
      Cooler,
      ['a', "é'"].map((id) => ({ id, stock: { id: 1 } })),
    );
  });

  /** The result of work, and how many queries it sent. */
  async function counted<T>(work: () => Promise<T>): Promise<[T, number]> {
    const before = sent.length;
    return [await work(), sent.length - before];
  }

  const quantity = async (id?: number | string): Promise<number> => (await lockedRow(Stock, id)).quantity;
  const setQuantity = (to: number) => dataSource.manager.update(Stock, 1, { quantity: to });

  it.each([0, 1])('is what findOne returns, without a query, with holdAtLeast %d', async (holdAtLeast) => {
    const found = await dataSource.manager.findOneBy(Item, { id: BIG });
    const [item, queries] = await locks.run(`item:${BIG}`, () => counted(() => lockedRow(Item)), {
      holdAtLeast,
    });
    expect(item).toStrictEqual(found);
    expect(item).toMatchObject({ id: BIG, price: 1.5, isNew: true, size: { width: 3 }, loads: 1 });
    expect(queries).toBe(0);
  });

  it('adds no round trip to the lock', async () => {
    const lockOnly = async (): Promise<number> => (await counted(() => locks.run('stock:1', () => 0)))[1];
    for (let call = 0; call < 101; call += 1) await lockOnly();
    const without = await lockOnly();
    expect(sent.slice(-without).join()).not.toContain('quantity');
    expect(await counted(() => locks.run('stock:1', () => quantity()))).toEqual([10, without + 1]);
    expect(await counted(() => locks.run('stock:1', () => quantity()))).toEqual([10, without]);
  });

  it('has what the last holder wrote, in this process or another', async () => {
    const other = bench.strategy({ resources: { stock: Stock } });
    const add = async (): Promise<number> => {
      const [before, queries] = await counted(quantity);
      await setQuantity(before + 1);
      return queries;
    };
    const addElsewhere = async (): Promise<void> => {
      const lease = await other.acquire({ key: 'stock:1', waitTime: 60_000, ttl: 60_000, holdAtLeast: 0 });
      await lease.transaction?.run(() => bench.dataSource.manager.increment(Stock, { id: 1 }, 'quantity', 1));
      await lease.transaction?.commit();
      await lease.release();
    };
    const calls = Array.from({ length: 30 }, () => locks.run('stock:1', add, { waitTime: 60_000 }));
    await Promise.all(Array.from({ length: 30 }, addElsewhere));
    expect(new Set(await Promise.all(calls))).toEqual(new Set([0]));
    expect(await locks.run('stock:1', () => quantity())).toBe(70);
  });

  it('has what a plain transaction wrote while the call waited for its row', async () => {
    let waiting: Promise<number> | undefined;
    await bench.dataSource.transaction(async (manager) => {
      await manager.update(Stock, 1, { quantity: 7 });
      waiting = outsideLocks(() => locks.run('stock:1', () => quantity()));
      await bench.untilWaiting('FOR UPDATE');
    });
    expect(await waiting).toBe(7);
  });

  it('tells several rows of an entity apart by their id', async () => {
    await locks.run(['stock:2', 'stock:1'], async () => {
      expect(await counted(async () => [await quantity(2), await quantity('01')])).toEqual([[20, 10], 0]);
      await expect(quantity()).rejects.toThrow('holds stock:1, stock:2. Name the row');
      await expect(quantity(3)).rejects.toThrow('lockedRow(Stock, 3) found no such locked row');
    });
  });

  it('looks at few rows of a cart for each id', async () => {
    const ids = Array.from({ length: 50 }, (_, index) => 100 + index);
    await dataSource.manager.insert(
      Stock,
      ids.map((id) => ({ id, sku: `sku-${id}`, quantity: id })),
    );
    await locks.run([...ids.map((id) => `stock:${id}`), 'shelf:a', 'report'], async () => {
      const looks = jest.spyOn(dataSource, 'hasMetadata');
      expect(await Promise.all(ids.map((id) => quantity(id)))).toEqual(ids);
      expect(looks.mock.calls.length).toBeLessThan(10 * ids.length);
    });
  });

  it('is the row of the innermost call, or the named one of a call around it', async () => {
    const both = async (): Promise<number[]> => [await quantity(), await quantity(1)];
    expect(await locks.run('stock:1', () => locks.run('stock:2', both))).toEqual([20, 10]);
  });

  it('reads again after a write, an undone write, or a change of the entity', async () => {
    await locks.run('stock:1', async () => {
      await setQuantity(5);
      expect(await locks.run('stock:1', () => quantity())).toBe(5);
      await outcome(
        dataSource.transaction(() => setQuantity(6).then(() => Promise.reject(new Error('undo')))),
      );
      expect(await quantity()).toBe(5);
    });
    await locks.run(`item:${BIG}`, async () => {
      (await lockedRow(Item)).tags.list.push('unsaved');
      expect((await lockedRow(Item)).tags.list).toEqual(['a']);
    });
  });

  it('reads behind the old snapshot of an application’s transaction', async () => {
    const seen = dataSource.transaction(async (manager) => {
      await manager.findOneBy(Stock, { id: 1 });
      await bench.dataSource.manager.update(Stock, 1, { quantity: 3 });
      return locks.run('stock:1', () => quantity());
    });
    expect(await orConflict(seen)).toBe(bench.unlessChecked(3));
  });

  it('works again after the data source was destroyed and initialised', async () => {
    expect(await locks.run('stock:1', () => quantity())).toBe(10);
    await dataSource.destroy();
    await dataSource.initialize();
    expect(await locks.run('stock:1', () => quantity())).toBe(10);
    expect(await locks.run(['stock:1', 'stock:2'], () => lockedRow(Stock, 2))).toMatchObject({
      quantity: 20,
    });
  });

  it.each(['a', "é'"])('has the child entity and eager relations of the row %s', async (id) => {
    for (const [resource, entity] of [
      ['shelf', Shelf],
      ['cooler', Cooler],
    ] as const) {
      const found = await dataSource.manager.findOneBy(entity, { id });
      expect(await locks.run(`${resource}:${id}`, () => lockedRow(entity))).toStrictEqual(found);
    }
    expect((await locks.run(`cooler:${id}`, () => lockedRow(Cooler))).stock.quantity).toBe(10);
  });

  it.each([
    ['shelf', Cooler, Shelf],
    ['cooler', Shelf, Cooler],
    ['shelf', Furniture, Shelf],
  ])('names the class that works for a locked %s, when asked for %p', async (resource, asked, mapped) => {
    await locks.run([`${resource}:a`, `${resource}:é'`], async () => {
      await expect(lockedRow(asked, 'a')).rejects.toThrow(`write lockedRow(${mapped.name}, id).`);
      expect(await lockedRow(mapped, 'a')).toBeInstanceOf(Cooler);
      await expect(lockedRow(Stock)).rejects.not.toThrow('is locked as');
    });
  });

  it('asks for the children of a mapped parent without a table', () => {
    expect(() => new MappedRows('default', dataSource, { shelf: { entity: Furniture } })).toThrow(
      'give each child a resource',
    );
  });

  it('names the parent class for a row that is not of the mapped child', async () => {
    await dataSource.manager.save(Shelf, { id: 'plain' });
    await expect(locks.run('cooler:plain', () => lockedRow(Cooler))).rejects.toThrow('name their parent');
    expect(await locks.run('shelf:plain', () => lockedRow(Shelf))).toMatchObject({ id: 'plain' });
  });

  it('fails for a softly deleted row, which can still be locked', async () => {
    expect(await locks.run('item:2', () => outcome(lockedRow(Item)))).toBe('LOCK_TARGET_NOT_FOUND');
  });

  it('leaves the lock working when a column of the entity is missing', async () => {
    const nested = locks.run('outer', () => locks.run('later:2', () => 'fine'));
    const calls = [1, 2, 3].map(() => locks.run('later:1', () => 'fine'));
    expect(await Promise.all([nested, ...calls])).toEqual(Array(4).fill('fine'));
    await expect(locks.run('later:1', () => lockedRow(LaterStock))).rejects.toThrow(
      isPostgres ? 'does not exist' : 'Unknown column',
    );
  });

  it('names what is held when that is no such row', async () => {
    await expect(quantity()).rejects.toThrow('holds no lock');
    await expect(locks.run('report', () => quantity())).rejects.toThrow('holds "report"');
    await expect(locks.run('stock:1', () => quantity(), { strategy: 'memory' })).rejects.toThrow(
      '"stock:1" of the strategy "memory"',
    );
    let goOn = (): void => undefined;
    const ended = new Promise<void>((resolve) => (goOn = resolve));
    const { late } = await locks.run('stock:1', () => ({ late: outcome(ended.then(() => quantity())) }));
    goOn();
    expect(await late).toBe('LOCK_NOT_OWNED');
  });

  it('fails once the lock is lost', async () => {
    const lost = locks.run('stock:1', async () => {
      await outsideLocks(() => locks.forceRelease('stock:1'));
      expect(await outcome(quantity())).toBe('LOCK_LOST');
    });
    expect(await outcome(lost)).toBe('LOCK_LOST');
  });
});

describe('lockedRow in a unit test', () => {
  @Injectable()
  class Shop {
    @DistributedLock('stock:<id>')
    async left(id: number): Promise<number> {
      return (await lockedRow(Stock, id)).quantity;
    }
  }

  it('is what withLockedRows gives, and asks for that otherwise', async () => {
    const shop = withoutLocks(new Shop());
    await expect(shop.left(1)).rejects.toThrow('withLockedRows()');
    expect(
      await withLockedRows(
        (_entity, id) => ({ quantity: Number(id) * 2 }),
        () => shop.left(4),
      ),
    ).toBe(8);
  });
});
