/** "Keep your query" in the guide to the row lock: its files as pasted, and the queries that a mapped row can't express. */
import { fork, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { join } from 'node:path';
import { NotFoundException, type Type } from '@nestjs/common';
import { outsideLocks, type LockModuleOptions } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, EntitySchema, In, type EntityManager } from 'typeorm';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { startWithOrm, times } from '../support/orms/orm-application';
import { outcome, type LockBench } from '../support/typeorm/lock-bench';
import { typeOf } from '../support/typeorm/lock-data-source';
import { metadataOf } from './additions';
import { compiled, loaderOf, snippetsOf } from './page';
import type { WalletsFile } from './wallets.worker';

const PAGE = 'docs/guides/lock-a-row.md';
const load = loaderOf([PAGE, 'README.md']);
const { Stock } = load('./sales') as { Stock: Type<{ id: number; quantity: number }> };
const { Wallet, Wallets } = load('./wallets') as unknown as WalletsFile;
const { Checkouts } = load('./checkouts') as {
  Checkouts: Type<{ checkOut(cartId: number, ids: unknown): Promise<void> }>;
};

const id = { type: 'int', primary: true } as const;
const int = { type: 'int' } as const;
const Plan = new EntitySchema<{ id: number; tenantId: number; paid: number }>({
  name: 'plan',
  columns: { id, tenantId: int, paid: int },
});
const Part = new EntitySchema<{ id: number; plan: { id: number; paid: number } }>({
  name: 'part',
  columns: { id },
  relations: { plan: { type: 'many-to-one', target: 'plan' } },
});
const Slot = new EntitySchema<{ day: string; free: number }>({
  name: 'slot',
  columns: { day: { type: 'date', primary: true }, free: int },
});
const Purse = new EntitySchema<{ id: number; userId: number; currency: string; cents: number }>({
  name: 'purse',
  columns: {
    id: { ...id, generated: true },
    userId: int,
    currency: { type: 'varchar', length: 8 },
    cents: int,
  },
  uniques: [{ columns: ['userId', 'currency'] }],
});

const lock = { mode: 'pessimistic_write' } as const;
const range = (length: number, first: number): number[] => Array.from({ length }, (_, at) => first + at);
const fine = (length: number): string[] => Array<string>(length).fill('fine');

type Work = (manager: EntityManager) => Promise<unknown>;

export function describeKeptQueries(bench: LockBench, isPostgres: boolean): void {
  const closing: (() => unknown)[] = [];
  let last = 1_000;
  const nextId = (): number => (last += 1);

  async function startServer(options: LockModuleOptions = { strategy: typeormLock() }) {
    const entities = [Stock, Wallet, Plan, Part, Slot, Purse];
    const db = await bench.openDataSource({ poolSize: 14, more: { entities, synchronize: true } });
    const { module, locks } = await startWithOrm(options, {
      providers: [...metadataOf(PAGE, load).providers, { provide: DataSource, useValue: db }],
    });
    closing.push(() => module.close());
    const byHand = (work: Work): Promise<unknown> => db.transaction(work);
    const centsOf = async (userId: number): Promise<number | undefined> =>
      (await outsideLocks(() => db.manager.findOneBy(Wallet, { userId })))?.cents;
    return { db, manager: db.manager, module, locks, byHand, centsOf };
  }

  async function startProcess(): Promise<ChildProcess> {
    const [code] = snippetsOf(PAGE)
      .filter(({ file }) => file === 'wallets.ts')
      .map(compiled);
    const { url } = bench.server;
    const child = fork(compiledWorker(join(__dirname, 'wallets.worker.ts')), [typeOf(url), url, code]);
    const exited = once(child, 'exit');
    closing.push(() => child.kill() && exited);
    expect(await Promise.race([once(child, 'message'), exited])).toContain('ready');
    return child;
  }

  describe('with a kept query,', () => {
    afterEach(async () => {
      for (const close of closing.splice(0)) await close();
    });

    it('store 20 of 20 first deposits from two processes', async () => {
      const { centsOf } = await startServer();
      const servers = await times(2, startProcess);
      for (const userId of [nextId(), nextId(), nextId()]) {
        const answers = servers.map((server) => once(server, 'message'));
        for (const server of servers) server.send(userId);
        expect([
          (await Promise.all(answers)).flatMap(([ends]) => ends as string[]),
          await centsOf(userId),
        ]).toEqual([fine(20), 20]);
      }
    });

    it('store first deposits into different wallets', async () => {
      const wallets = (await startServer()).module.get(Wallets);
      expect(await times(20, () => outcome(wallets.deposit(nextId(), 1)))).toEqual(fine(20));
    });

    it('store all deposits beside an old server', async () => {
      const { module, byHand, centsOf } = await startServer();
      const [wallets, userId] = [module.get(Wallets), nextId()];
      const old: Work = async (manager) => {
        const { cents } = await manager.findOneOrFail(Wallet, { where: { userId }, lock });
        await manager.update(Wallet, { userId }, { cents: cents + 1 });
      };
      await wallets.deposit(userId, 0);
      await times(10, () => Promise.all([byHand(old), wallets.deposit(userId, 1)]));
      expect(await centsOf(userId)).toBe(20);
    });

    describe('and work after the transaction,', () => {
      /** What the job's worker finds, and what stays if the caller then throws. `key` locks that caller. */
      async function payOut(key?: string, options?: LockModuleOptions): Promise<unknown> {
        const { module, locks, centsOf } = await startServer(options);
        const userId = nextId();
        let found: number | undefined;
        const caller = async () => {
          await module.get(Wallets).deposit(userId, 5);
          found = await centsOf(userId);
          throw new Error('refused');
        };
        await expect(key === undefined ? caller() : locks.run(key, caller)).rejects.toThrow('refused');
        return { found, stored: await centsOf(userId) };
      }

      it('keep the job and the deposit if the caller has no lock', async () => {
        expect(await payOut()).toEqual({ found: 5, stored: 5 });
      });

      it('lose both if the callers are locked', async () => {
        expect(await payOut('payouts')).toEqual({ found: undefined, stored: undefined });
      });

      it('lose both if the callers lock a mapped row', async () => {
        const product = nextId();
        await (await startServer()).manager.insert(Stock, { id: product, quantity: 1 });
        const strategy = typeormLock({ resources: { stock: Stock } });
        expect(await payOut(`stock:${product}`, { strategy })).toEqual({
          found: undefined,
          stored: undefined,
        });
      });

      it('keep both under a lock without a transaction', async () => {
        const options = {
          strategy: sqlLock({ url: bench.server.url }),
          transactions: typeormTransactions(),
          defaults: { transaction: false },
        };
        expect(await payOut('payouts', options)).toEqual({ found: 5, stored: 5 });
      });
    });

    describe('and a large cart,', () => {
      async function stock(ids: number[], quantity: number, options?: LockModuleOptions) {
        const server = await startServer(options);
        await server.manager.save(
          Stock,
          ids.map((each) => ({ id: each, quantity })),
        );
        const quantities = async (): Promise<number[]> => [
          ...new Set((await server.manager.findBy(Stock, { id: In(ids) })).map((each) => each.quantity)),
        ];
        return { ...server, checkouts: server.module.get(Checkouts), quantities };
      }

      it('sell the stock once, in opposite orders and beside an old server', async () => {
        const ids = range(30, 9_985);
        const { checkouts, byHand, quantities, manager } = await stock(ids, 12);
        // MariaDB would scan a table with few other rows, and then deadlock with the old server, as the guide says.
        await manager.insert(
          Stock,
          range(1_000, 30_000).map((each) => ({ id: each, quantity: 0 })),
        );
        const other = (await startServer()).module.get(Checkouts);
        const old: Work = async (manager) => {
          const rows = await manager.find(Stock, { where: { id: In(ids) }, order: { id: 'ASC' }, lock });
          if (rows[0].quantity < 1) throw new Error('Sold out');
          await manager.update(Stock, ids, { quantity: rows[0].quantity - 1 });
        };
        const carts = () => [
          checkouts.checkOut(nextId(), ids),
          other.checkOut(nextId(), [...ids].reverse()),
          byHand(old),
        ];
        const ends = (await times(6, () => Promise.all(carts().map(outcome)))).flat();
        expect(ends.sort()).toEqual([...Array<string>(6).fill('Sold out'), ...fine(12)]);
        expect(await quantities()).toEqual([0]);
      });

      it('sell 500 products, and refuse a bad cart', async () => {
        const ids = range(500, 20_000);
        const { checkouts, quantities } = await stock(ids, 2);
        for (const bad of [[], undefined, '12', ['1'], [ids[0], ids[0]], [...ids, 1]])
          await expect(checkouts.checkOut(1, bad)).rejects.toMatchObject({ status: 400 });
        await expect(checkouts.checkOut(1, [ids[0], -1])).rejects.toMatchObject({ status: 409 });
        await checkouts.checkOut(1, ids);
        expect(await quantities()).toEqual([1]);
      });

      it("follow the order of an array's keys only on PostgreSQL", async () => {
        const [short, long] = [99_999, 100_000];
        const strategy = typeormLock({ resources: { stock: Stock } });
        const { locks, byHand } = await stock([short, long], 1, { strategy });
        const order = isPostgres ? 'id::text COLLATE "C"' : 'CAST(id AS CHAR)';
        const select = `SELECT id FROM stock WHERE id IN (${short}, ${long}) ORDER BY ${order} FOR UPDATE`;
        const isFree = async (): Promise<boolean> => {
          const probe = `SELECT id FROM stock WHERE id = ${short} FOR UPDATE SKIP LOCKED`;
          return (await outsideLocks(() => bench.dataSource.query<unknown[]>(probe))).length > 0;
        };
        const { cart } = await locks.run(`stock:${long}`, async () => {
          const waiting = outsideLocks(() => byHand((manager) => manager.query(select)));
          await bench.untilWaiting('ORDER BY');
          if (isPostgres) expect(await isFree()).toBe(true);
          else await eventually('the query has the lower id', async () => !(await isFree()));
          return { cart: waiting };
        });
        await cart;
      });
    });

    describe.each(['its own transaction', 'the injected manager'])('and %s,', (way) => {
      async function open() {
        const server = await startServer();
        const { locks, manager, byHand } = server;
        const moved = (key: string, work: Work): Promise<unknown> =>
          locks.run(key, () => (way === 'its own transaction' ? byHand(work) : work(manager)));
        const [plan, parts] = [nextId(), [nextId(), nextId(), nextId(), nextId()]];
        await manager.insert(Plan, { id: plan, tenantId: 1, paid: 0 });
        for (const part of parts) await manager.insert(Part, { id: part, plan: { id: plan } });
        const pay = (part: number, tenantId: number): Promise<unknown> =>
          moved(`parts:${tenantId}:${part}`, async (own) => {
            const found = await own
              .createQueryBuilder(Part, 'part')
              .innerJoinAndSelect('part.plan', 'plan')
              .where('part.id = :part AND plan.tenantId = :tenantId', { part, tenantId })
              .setLock('pessimistic_write')
              .getOne();
            if (found === null) throw new NotFoundException('No such part');
            await own.update(Plan, plan, { paid: found.plan.paid + 1 });
          });
        return { ...server, moved, plan, parts, pay };
      }

      it('create a row with a unique pair of columns once', async () => {
        const servers = [await open(), await open()];
        const where = { userId: nextId(), currency: 'EUR' };
        const deposit: Work = async (manager) => {
          const row = await manager.findOne(Purse, { where, lock });
          if (row) await manager.update(Purse, where, { cents: row.cents + 1 });
          else await manager.insert(Purse, { ...where, cents: 1 });
        };
        await Promise.all(
          servers.map(({ moved }) => times(10, () => moved(`purses:${where.userId}:EUR`, deposit))),
        );
        expect(await servers[0].manager.findBy(Purse, where)).toMatchObject([{ cents: 20 }]);
      });

      it('lock a joined row', async () => {
        const { manager, plan, parts, pay } = await open();
        await times(3, () => Promise.all(parts.map((part) => pay(part, 1))));
        expect(await manager.findOneBy(Plan, { id: plan })).toMatchObject({ paid: 12 });
      });

      it("give the method's 404 for a foreign and a missing row", async () => {
        const { parts, pay } = await open();
        expect([await outcome(pay(parts[0], 2)), await outcome(pay(0, 2))]).toEqual([
          'No such part',
          'No such part',
        ]);
      });

      it('make the insert of a child row wait', async () => {
        const { manager, moved, plan } = await open();
        let insert: Promise<string> | undefined;
        await moved(`plans:${plan}`, async (own) => {
          await own.findOne(Plan, { where: { id: plan }, lock });
          insert = outcome(outsideLocks(() => manager.insert(Part, { id: nextId(), plan: { id: plan } })));
          await bench.untilWaiting('^INSERT');
          expect(await own.countBy(Part, { plan: { id: plan } })).toBe(4);
        });
        expect(await insert).toBe('fine');
      });

      it('book the three places of a date once', async () => {
        const { manager, moved } = await open();
        const day = '2027-03-01';
        await manager.save(Slot, { day, free: 3 });
        const book: Work = async (own) => {
          const { free } = await own.findOneOrFail(Slot, { where: { day }, lock });
          if (free < 1) throw new Error('full');
          await own.update(Slot, { day }, { free: free - 1 });
        };
        const ends = await times(10, () => outcome(moved(`slots:${day}`, book)));
        expect(ends.sort()).toEqual([...fine(3), ...Array<string>(7).fill('full')]);
      });

      it("call the locked method of a joined row, with that row's key first", async () => {
        const { manager, locks, moved, plan, parts, pay } = await open();
        const raise = (): Promise<unknown> =>
          moved(`plans:${plan}`, async (own) => {
            const { paid } = await own.findOneOrFail(Plan, { where: { id: plan }, lock });
            await own.update(Plan, plan, { paid: paid + 1 });
          });
        const both = (part: number): Promise<unknown> =>
          locks.run([`parts:1:${part}`, `plans:${plan}`], () => pay(part, 1).then(raise));
        await Promise.all(parts.flatMap((part) => [both(part), raise()]));
        expect(await manager.findOneBy(Plan, { id: plan })).toMatchObject({ paid: 12 });
      });
    });
  });
}
