import { Test, type TestingModule } from '@nestjs/testing';
import * as fc from 'fast-check';
import {
  DistributedLock,
  escapeSegment,
  LockModule,
  LockService,
  outsideLocks,
} from 'nestjs-distributed-lock';
import {
  lockedRow,
  typeormLock,
  type TypeormLockSettings,
  withLockedRows,
} from 'nestjs-distributed-lock/typeorm';
import {
  Column,
  DataSource,
  DeleteDateColumn,
  Entity,
  type EntityManager,
  EntitySchema,
  Index,
  JoinColumn,
  ManyToOne,
  PrimaryColumn,
  Unique,
} from 'typeorm';
import { runMigration, storedDataOf, type StoredTable } from '../../releases/stored-data';
import { SqlRecorder } from '../../support/sql-recorder';
import { describeOnDatabases, outcome } from '../../support/typeorm/lock-bench';
import { openDataSource } from '../../support/typeorm/lock-data-source';

@Entity()
class Person {
  @PrimaryColumn({ type: 'int' }) id!: number;
}

const upperCase = { to: (text: string) => text.toUpperCase(), from: (text: string) => text };

@Entity()
@Unique(['user', 'currency'])
class Wallet {
  @PrimaryColumn({ type: 'int' }) id!: number;
  @ManyToOne(() => Person, { nullable: false }) user!: Person;
  @Column({ type: 'varchar', length: 3, transformer: upperCase }) currency!: string;
  @Column({ type: 'int' }) coins!: number;
}

@Entity()
class Bill {
  @PrimaryColumn({ type: 'int' }) id!: number;
  @Index() @Column({ type: 'varchar', length: 9 }) tenantId!: string;
  @Column({ type: 'int' }) paid!: number;
}

/** Its table is made by hand, because MySQL and MariaDB must tell all texts apart. */
@Entity({ synchronize: false })
class Pair {
  @PrimaryColumn({ type: 'varchar' }) a!: string;
  @PrimaryColumn({ type: 'varchar' }) b!: string;
  @Column({ type: 'varchar' }) latin!: string;
}

class Bank {
  @DistributedLock('wallet:<user>:<currency>', { batch: 5 })
  async count(user: number, currency: string, items: readonly number[]): Promise<number[]> {
    const { id } = await lockedRow(Wallet);
    return items.map((item) => item * id);
  }
}

const flag = { to: (is: boolean) => (is ? 1 : 0), from: (stored: number) => stored === 1 };
const fromZero = { to: (month: number) => month + 1, from: (stored: number) => stored - 1 };
const isoCode = {
  to: (name: string) => (name === 'EUR' ? 978 : 840),
  from: (code: number) => (code === 978 ? 'EUR' : 'USD'),
};

@Entity()
@Unique(['isOpen', 'month'])
class Period {
  @PrimaryColumn({ type: 'int' }) id!: number;
  @Column({ type: 'smallint', transformer: flag }) isOpen!: boolean;
  @Column({ type: 'smallint', transformer: fromZero }) month!: number;
}

@Entity()
class Customer {
  @PrimaryColumn({ type: 'int' }) tenantId!: number;
  @PrimaryColumn({ type: 'int' }) id!: number;
}

/** Its two relations share the column `tenantId`. */
@Entity()
@Unique(['customer', 'code'])
class Card {
  @PrimaryColumn({ type: 'int' }) id!: number;
  @Column({ type: 'int' }) code!: number;
  @ManyToOne(() => Person) @JoinColumn({ name: 'tenantId' }) tenant!: Person;
  @ManyToOne(() => Customer)
  @JoinColumn([
    { name: 'tenantId', referencedColumnName: 'tenantId' },
    { name: 'customerId', referencedColumnName: 'id' },
  ])
  customer!: Customer;
}

/** Its table lacks the unique constraint, so a deleted row and a living one can have one code. */
@Entity({ synchronize: false })
class Coupon {
  @PrimaryColumn({ type: 'int' }) id!: number;
  @Column({ type: 'varchar', unique: true }) code!: string;
  @Column({ type: 'int' }) uses!: number;
  @DeleteDateColumn() gone!: Date | null;
}

const entities = [Person, Wallet, Bill, Pair];
const MISSING = 'LOCK_TARGET_NOT_FOUND';
const nothing = () => Promise.resolve();

describeOnDatabases('a row by several columns', (bench, isPostgres, isMysql) => {
  const apps: TestingModule[] = [];
  let source: DataSource;
  let locks: LockService;

  async function start(
    dataSource: DataSource,
    resources?: TypeormLockSettings['resources'],
  ): Promise<LockService> {
    const strategy = typeormLock({
      resources: resources ?? {
        wallet: { entity: Wallet, by: ['user', 'currency'] },
        walletId: Wallet,
        bill: { entity: Bill, by: ['tenantId', 'id'] },
        pair: { entity: Pair, by: ['a', 'b'] },
        latin: { entity: Pair, by: ['a', 'b', 'latin'] },
      },
    });
    const app = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy, defaults: { waitTime: '1m', ttl: '1m' } })],
      providers: [{ provide: DataSource, useValue: dataSource }, Bank],
    }).compile();
    app.useLogger(false);
    apps.push(await app.init());
    return app.get(LockService);
  }

  async function open(setup = 'no hooks'): Promise<void> {
    source = await bench.openDataSource({ more: { entities } });
    if (setup === 'subscribers') source.subscribers.push({ afterQuery() {} });
    locks = await start(source);
  }

  /** Locks a row by hand, and commits once the call waits for it. */
  async function behind<T>(write: (manager: EntityManager) => Promise<unknown>, call: () => Promise<T>) {
    const { waiting } = await source.transaction(async (manager) => {
      await write(manager);
      const waiting = outsideLocks(call);
      await Promise.race([waiting, bench.untilWaiting('(wallet|bill).*FOR UPDATE')]);
      return { waiting };
    });
    return waiting;
  }

  const lockBill = (manager: EntityManager, onLocked?: 'nowait') =>
    manager.findOneOrFail(Bill, { where: { id: 1 }, lock: { mode: 'pessimistic_write', onLocked } });
  const isBillFree = async () =>
    (await outsideLocks(() => outcome(source.transaction((manager) => lockBill(manager, 'nowait'))))) ===
    'fine';

  beforeAll(async () => {
    const source = await bench.openDataSource({ more: { entities } });
    await source.synchronize();
    const exact = isPostgres ? '' : `CHARACTER SET utf8mb4 COLLATE utf8mb4_${isMysql ? '0900' : 'nopad'}_bin`;
    const latin = isPostgres ? '' : 'CHARACTER SET latin1';
    await source.query(
      `CREATE TABLE pair (a varchar(99) ${exact}, b varchar(99) ${exact}, latin varchar(9) ${latin}, PRIMARY KEY (a, b))`,
    );
    await source.manager.insert(Person, [{ id: 7 }, { id: 8 }]);
  });

  beforeEach(async () => {
    const { manager } = await bench.openDataSource({ more: { entities } });
    for (const table of ['wallet', 'bill', 'pair']) await manager.query(`DELETE FROM ${table}`);
    await manager.insert(Wallet, [
      { id: 1, user: { id: 7 }, currency: 'EUR', coins: 0 },
      { id: 2, user: { id: 7 }, currency: 'USD', coins: 0 },
      { id: 3, user: { id: 8 }, currency: 'EUR', coins: 0 },
    ]);
    await manager.insert(Bill, { id: 1, tenantId: 'ours', paid: 0 });
  });

  afterEach(async () => {
    for (const app of apps.splice(0)) await app.close();
  });

  it('names the rows of a cart by their values', async () => {
    await open();
    const found = await locks.run(['wallet:7:USD', 'wallet:7:EUR', 'wallet:07:eur'], async () => [
      (await lockedRow(Wallet, { user: 7, currency: 'USD' })).id,
      (await lockedRow(Wallet, { currency: 'eur', user: '07' })).id,
      (await lockedRow(Wallet, { currency: 'USD' })).id,
      await outcome(lockedRow(Wallet)),
      await outcome(lockedRow(Wallet, { user: 7 })),
      await outcome(lockedRow(Wallet, { user: 8, currency: 'EUR' })),
      await outcome(lockedRow(Wallet, { coins: 7 })),
      await outcome(lockedRow(Wallet, 7)),
      await outcome(lockedRow(Wallet, { user: undefined, currency: 'USD' })),
      await outcome(lockedRow(Wallet, {})),
    ]);
    const [ambiguous, notHeld] = ['LOCK_CONFIGURATION', 'LOCK_NOT_OWNED'];
    expect(found).toEqual([2, 1, 2, ambiguous, ambiguous, notHeld, notHeld, notHeld, 'LOCK_KEY', 'LOCK_KEY']);
  });

  it.each([[[7, 'USD']], [Buffer.from('7')]])('takes %j for a bad key, not for named values', async (id) => {
    await open();
    expect(await locks.run('wallet:7:USD', () => outcome(lockedRow(Wallet, id as never)))).toBe('LOCK_KEY');
  });

  it('reads the row of each nested call, also after a write', async () => {
    await open();
    const found = await locks.run('wallet:7:USD', () =>
      locks.run('wallet:8:EUR', async () => {
        await source.manager.update(Wallet, 2, { coins: 5 });
        return [await lockedRow(Wallet), await lockedRow(Wallet, { user: 7, currency: 'USD' })];
      }),
    );
    expect(found).toMatchObject([{ id: 3 }, { id: 2, coins: 5 }]);
  });

  it('serves a batch, and gives its values to withLockedRows()', async () => {
    await open();
    const bank = apps[0].get(Bank);
    expect(await Promise.all([1, 2, 3].map((item) => bank.count(8, 'EUR', [item])))).toEqual([[3], [6], [9]]);
    const read = () => lockedRow(Wallet, { user: 7, currency: 'EUR' });
    expect(await withLockedRows((_, id, values) => ({ id, ...values }), read)).toEqual({
      user: 7,
      currency: 'EUR',
    });
  });

  it('is one lock for holdAtLeast, inspect() and forceRelease(), however it is spelt', async () => {
    await open();
    const other = await start(await bench.openDataSource({ more: { entities } }));
    const attempt = (key: string) => outcome(other.run(key, nothing, { waitTime: 0 }));
    await locks.run('wallet:7:EUR', nothing, { holdAtLeast: '1m' });
    expect([await attempt('wallet:07:eur'), await attempt('wallet:7:USD')]).toEqual(['LOCK_BUSY', 'fine']);
    expect([(await other.inspect('wallet:07:eur')).held, (await other.inspect('wallet:8:EUR')).held]).toEqual(
      [true, false],
    );
    expect([await other.forceRelease('wallet:07:eur'), await attempt('wallet:7:EUR')]).toEqual([
      true,
      'fine',
    ]);
  });

  it('takes the round trips of a row by id', async () => {
    const sent: string[] = [];
    const recorder = await SqlRecorder.open(bench.server.url, ({ sql }) => sent.push(sql));
    const recorded = await openDataSource(recorder.url, { poolSize: 1, more: { entities } });
    try {
      const locks = await start(recorded);
      const tripsOf = async (key: string, entity: typeof Wallet | typeof Bill) => {
        const read = () => locks.run(key, () => lockedRow<Wallet | Bill>(entity));
        await read();
        sent.length = 0;
        await read();
        return sent.length;
      };
      const byId = await tripsOf('walletId:1', Wallet);
      expect([byId, await tripsOf('wallet:7:EUR', Wallet), await tripsOf('bill:ours:1', Bill)]).toEqual([
        2, 2, 2,
      ]);
    } finally {
      await apps.pop()?.close();
      await recorded.destroy();
      await recorder.close();
    }
  });

  describe('with unusual columns', () => {
    const Slot = new EntitySchema<{
      doctor: number;
      day: string;
      token: Buffer;
      currency: string;
      number: number;
    }>({
      name: 'slot',
      columns: {
        doctor: { type: 'int', primary: true },
        day: { type: 'date', primary: true },
        token: { type: isPostgres ? 'bytea' : 'binary', length: isPostgres ? undefined : 2, unique: true },
        currency: { type: 'smallint', transformer: isoCode, unique: true },
        number: { type: 'int', unique: true },
      },
    });
    const slot = { doctor: 1, day: '2027-03-01', token: Buffer.from('ab'), currency: 'EUR', number: 5 };
    const more = { entities: [Person, Period, Customer, Card, Coupon, Slot] };

    beforeAll(async () => {
      const { manager, driver } = await bench.openDataSource({ more });
      await driver.createSchemaBuilder().build();
      await manager.insert(Slot, slot);
      await manager.insert(Period, [
        { id: 1, isOpen: false, month: 1 },
        { id: 2, isOpen: true, month: 1 },
        { id: 3, isOpen: true, month: 10 },
      ]);
      await manager.insert(Customer, { tenantId: 7, id: 2 });
      for (const id of [1, 2])
        await manager.insert(Card, { id, code: id, tenant: { id: 7 }, customer: { tenantId: 7, id: 2 } });
      await manager.query(
        'CREATE TABLE coupon (id int PRIMARY KEY, code varchar(9), uses int, gone timestamp NULL)',
      );
      await manager.query(
        "INSERT INTO coupon VALUES (1, 'a', 0, now()), (2, 'a', 0, NULL), (3, 'é', 0, now()), (4, 'é', 0, NULL)",
      );
    });

    beforeEach(async () => {
      source = await bench.openDataSource({ more });
    });

    const isFree = async (table: string, where: string): Promise<boolean> =>
      (await outsideLocks(() =>
        outcome(bench.dataSource.query(`SELECT 1 FROM ${table} WHERE ${where} FOR UPDATE NOWAIT`)),
      )) === 'fine';

    it('locks the row whose properties have the values, through their transformers', async () => {
      locks = await start(source, { period: { entity: Period, by: ['isOpen', 'month'] } });
      const idOf = (key: string) => locks.run(key, async () => (await lockedRow(Period, { month: 1 })).id);
      expect([await idOf('period:0:1'), await idOf('period:1:1')]).toEqual([1, 2]);
    });

    it.each([
      ['a', 2],
      ['é', 4],
    ])('never gives the living row %s unlocked beside a deleted twin', async (code, id) => {
      locks = await start(source, { coupon: { entity: Coupon, by: 'code' } });
      const work = async () => [(await lockedRow(Coupon)).id, await isFree('coupon', `id = ${id}`)];
      expect(await locks.run(`coupon:${code}`, work).catch(String)).toEqual(
        isPostgres || isMysql ? [id, false] : expect.stringContaining('more than one row'),
      );
    });

    it('takes a column that two relations share, also in a cart', async () => {
      locks = await start(source, { card: { entity: Card, by: ['tenant', 'customer.id', 'code'] } });
      const read = () => lockedRow(Card, { tenant: 7, code: 2 });
      expect(await locks.run(['card:7:2:1', 'card:7:2:2'], read)).toMatchObject({ id: 2 });
    });

    it('names the paths that work for a relation with two join columns', async () => {
      const refusal = await start(source, { card: { entity: Card, by: ['customer', 'code'] } }).catch(String);
      const paths = [...(refusal as string).matchAll(/'([\w.]+)'[,\]]/g)].map(([, path]) => path);
      expect(paths).toEqual(['tenant.id', 'customer.id']);
      locks = await start(source, { card: { entity: Card, by: [...paths, 'code'] } });
      expect(await locks.run('card:7:2:1', () => lockedRow(Card))).toMatchObject({ id: 1 });
    });

    it.each([
      ['a date', undefined, 'slot:1:2027-03-01', 'of the type date'],
      ['a binary id', 'token', 'slot:6162', `of the type ${isPostgres ? 'bytea' : 'binary'}`],
      ['a name that is stored as a number', 'currency', 'slot:EUR', "such as 'EUR'"],
      ["a name's stored number", 'currency', 'slot:978', "such as 'EUR'"],
    ])('names two ways that work for %s', async (_, by, key, reason) => {
      const mapped = by === undefined ? Slot : { entity: Slot, by };
      const refusal = await start(source, { slot: mapped })
        .then((locks) => locks.run(key, nothing))
        .catch(String);
      expect(refusal).toContain(reason);
      expect(refusal).toMatch(/other unique columns in by.*out of resources.*findOne.*pessimistic_write/);

      locks = await start(source, { slot: { entity: Slot, by: 'number' } });
      const byNumber = async () => [await lockedRow(Slot), await isFree('slot', 'doctor = 1')];
      expect(await locks.run('slot:5', byNumber)).toEqual([slot, false]);

      locks = await start(source, {});
      const byHand = async () => [
        await source.manager.findOne(Slot, { where: slot, lock: { mode: 'pessimistic_write' } }),
        await isFree('slot', 'doctor = 1'),
      ];
      expect(await locks.run(key, byHand)).toEqual([slot, false]);
    });
  });

  /** Generated from signs that mean something in a key, in SQL or to a driver. */
  const signs = [
    ':',
    '%',
    '%3A',
    "'",
    '"',
    '`',
    '\\',
    '?',
    '$1',
    '$$',
    ':value0',
    ';--',
    ' ',
    '\n',
    '<',
    'a',
    'A',
    'é',
    '😀',
  ];
  const text = fc.string({ unit: fc.constantFrom(...signs), minLength: 1, maxLength: 3 });

  /** Each test leaves the server as it was, apart from the last setup. */
  const ofMariadb = ['innodb_snapshot_isolation', 'version 2 of the lock table'];
  describe.each(['no hooks', 'subscribers', ...(isPostgres || isMysql ? [] : ofMariadb)])(
    'with %s',
    (setup) => {
      const isStrict = setup === 'innodb_snapshot_isolation';

      beforeAll(async () => {
        if (!setup.startsWith('version 2')) return;
        for (const part of ['wait', 'grant'])
          await bench.dataSource.query(`DROP PROCEDURE distributed_lock_${part}`);
        await bench.dataSource.query('DROP TABLE distributed_lock, distributed_lock_token');
        await runMigration(bench.server.url, (storedDataOf('preview-2').mariadb as StoredTable).migration);
      });

      beforeEach(async () => {
        if (isStrict) {
          bench.needsOwnServer();
          await bench.dataSource.query('SET GLOBAL innodb_snapshot_isolation = ON');
        }
        await open(setup);
      });

      afterEach(async () => {
        if (isStrict) await bench.dataSource.query('SET GLOBAL innodb_snapshot_isolation = DEFAULT');
      });

      describe.each(['a new transaction', 'a locked call', 'an own transaction'])('in %s', (place) => {
        function inPlace<T>(work: (manager: EntityManager) => Promise<T>): Promise<T> {
          if (place === 'an own transaction') return source.transaction(work);
          return place === 'a locked call'
            ? locks.run('outer', () => work(source.manager))
            : work(source.manager);
        }

        it('reads what a writer without the key has committed', async () => {
          const wallet = await behind(
            (manager) => manager.increment(Wallet, { id: 2 }, 'coins', 10),
            () => inPlace(() => locks.run('wallet:7:USD', () => lockedRow(Wallet))),
          );
          const bill = await behind(
            (manager) => manager.increment(Bill, { id: 1 }, 'paid', 10),
            () => inPlace((manager) => locks.run('bill:ours:1', () => manager.findOneBy(Bill, { id: 1 }))),
          );
          expect([wallet.coins, bill?.paid]).toEqual([10, 10]);
        });

        it('locks its own row, and none that shares a value', async () => {
          const tryAll = (manager: EntityManager) =>
            Promise.all(
              [1, 2, 3].map((id) =>
                manager.findOne(Wallet, {
                  where: { id },
                  lock: { mode: 'pessimistic_write', onLocked: 'skip_locked' },
                }),
              ),
            );
          const [free, isFree] = await inPlace(() =>
            locks.run(['wallet:7:EUR', 'bill:ours:1'], async () => [
              await outsideLocks(() => source.transaction(tryAll)),
              await isBillFree(),
            ]),
          );
          expect([free, isFree]).toMatchObject([[null, { id: 2 }, { id: 3 }], false]);
        });

        it("answers another tenant's key like a missing id", async () => {
          const attempt = (key: string) => outcome(inPlace(() => locks.run(key, nothing)));
          expect([await attempt('bill:theirs:1'), await attempt('bill:ours:2')]).toEqual([MISSING, MISSING]);
        });

        it('misses a row that has changed its tenant during the wait', async () => {
          const move = (manager: EntityManager) => manager.update(Bill, 1, { tenantId: 'theirs' });
          expect(await behind(move, () => outcome(inPlace(() => locks.run('bill:ours:1', nothing))))).toBe(
            MISSING,
          );
        });

        if (place === 'an own transaction') return;

        it("doesn't let another tenant's key wait for the row", async () => {
          const end = await source.transaction(async (manager) => {
            await lockBill(manager);
            return outsideLocks(() =>
              outcome(inPlace(() => locks.run('bill:theirs:1', nothing, { waitTime: '10s' }))),
            );
          });
          expect(end).toBe(MISSING);
        });

        it("doesn't let another tenant's key block the row", async () => {
          const ends = await inPlace(async () => [
            await outcome(locks.run('bill:theirs:1', nothing)),
            await isBillFree(),
          ]);
          expect(ends).toEqual([MISSING, true]);
        });
      });

      it('gives each row its own lock, whatever signs its values have', async () => {
        const property = fc.property(text, text, text, async (x, y, z) => {
          const pairs = [
            { a: `${x}:${y}`, b: z, latin: 'a' },
            { a: x, b: `${y}:${z}`, latin: 'a' },
            { a: `${x}%3A${y}`, b: z, latin: 'a' },
          ];
          const keys = pairs.map(({ a, b }) => `pair:${escapeSegment(a)}:${escapeSegment(b)}`);
          await source.query('DELETE FROM pair');
          await source.manager.insert(Pair, pairs);
          await locks.run(keys[0], async () => {
            const others = keys
              .slice(1)
              .map((key) => outsideLocks(() => locks.run(key, () => lockedRow(Pair), { waitTime: '10s' })));
            expect([await lockedRow(Pair), ...(await Promise.all(others))]).toEqual(pairs);
            expect(await lockedRow(Pair, { a: pairs[0].a, b: z })).toEqual(pairs[0]);
          });
          expect(await locks.run(`${keys[1].replace('pair', 'latin')}:a`, () => lockedRow(Pair))).toEqual(
            pairs[1],
          );
        });
        await fc.assert(property, { seed: 137, numRuns: 25, endOnFailure: true });
      });

      it.each(['😀', '%00'])('takes a lacking %s for a bad key or a missing row', async (sign) => {
        await source.manager.insert(Pair, { a: 'a', b: 'b', latin: '?' });
        const attempt = () => outcome(locks.run(`latin:a:b:${sign}`, nothing));
        const inCall = await locks.run('outer', async () => [
          await attempt(),
          await source.manager.count(Pair),
        ]);
        const refusal = expect.stringMatching(/^LOCK_(KEY|TARGET_NOT_FOUND)$/) as string;
        expect([await attempt(), ...inCall]).toEqual([refusal, refusal, 1]);
      });
    },
  );
});
