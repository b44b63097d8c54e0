/** What only Prisma 8 has. The suites of all clients, such as `test/contract/transactions`, have the rest. */
import { setImmediate as nextTurn, setTimeout as sleep } from 'node:timers/promises';
import { withTransaction, type SqlMiddleware } from '@prisma/orm-postgres/family-runtime';
import { orm } from '@prisma/orm-postgres/orm-client';
import { afterCommit, DistributedLock, outsideLocks, type LockModuleOptions } from 'nestjs-distributed-lock';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { Client, Pool } from 'pg';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { notRun } from '../support/not-run';
import { createStock, quantityOf, startWithOrm, times } from '../support/orms/orm-application';
import {
  connectPrisma8,
  countOnPrisma8 as count,
  CREATE_SALE,
  rawOnPrisma8,
  type Prisma8,
  type Queries,
} from '../support/prisma/prisma-8';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const bench = new LockBench();
const cleanUps: (() => Promise<unknown>)[] = [];

beforeAll(async () => {
  await bench.open(anyPostgres);
  await bench.dataSource.query(CREATE_SALE);
});
beforeEach(() => createStock(bench).then(() => bench.dataSource.query('DELETE FROM "Sale"')));
afterEach(async () => {
  for (const each of cleanUps.splice(0).reverse()) await each();
});
afterAll(() => bench.close());

class Shop {
  @DistributedLock('stock', { transaction: false })
  async sell(work: () => unknown, _tx?: unknown) {
    return await work();
  }
}

function connect(options: object = {}) {
  const db = connectPrisma8({ ...(!('pg' in options) && { url: bench.server.url }), ...options });
  cleanUps.push(() => db.close());
  return db;
}

async function start(db = connect(), options: LockModuleOptions = {}, others: object[] = []) {
  const providers = [db, ...others].map((useValue, index) => ({ provide: `DB${index || ''}`, useValue }));
  const app = await startWithOrm(
    { transactions: prismaTransactions('DB'), ...options },
    { providers: [...providers, Shop] },
  );
  cleanUps.push(() => app.module.close());
  const locked = (work: () => unknown, key = 'stock') =>
    app.locks.run(key, async () => await work(), { transaction: true });
  return { ...app, db, locked, shop: app.module.get(Shop) };
}

const fails = () => Promise.reject(new Error('declined'));
const caught = (work: PromiseLike<unknown>) =>
  Promise.resolve(work).then(
    () => 'fine',
    (error: Error & { sqlState?: string; code?: string }) => error.sqlState ?? error.code ?? error.message,
  );
const idsOf = async (table: string) =>
  (await bench.dataSource.query<{ id: number }[]>(`SELECT id FROM "${table}" ORDER BY id`)).map(
    ({ id }) => id,
  );
const sell = (on: Queries, id: number) => on.orm.public.Sale.create({ id, stockId: 1 });
const nestedWrite = (on: Queries, id: number, sales: number[]) =>
  on.orm.public.Stock.create({
    id,
    quantity: 0,
    sales: (related) => related.create(sales.map((each) => ({ id: each }))),
  });

describe('a write with related rows', () => {
  it('runs beside other writes of a locked method, and is undone alone if it fails', async () => {
    const { db, locked } = await start();
    const results = await locked(() =>
      Promise.all(
        [
          nestedWrite(db, 2, [20, 21]),
          nestedWrite(db, 3, [30, 30]),
          sell(db, 1),
          nestedWrite(db, 4, [40]),
        ].map(caught),
      ),
    );
    expect([results, await idsOf('Stock'), await idsOf('Sale')]).toEqual([
      ['fine', '23505', 'fine', 'fine'],
      [1, 2, 4],
      [1, 20, 21, 40],
    ]);
  });

  it('is undone with the locked call, on the client and on a tx', async () => {
    const { db, locked } = await start();
    const work = () => nestedWrite(db, 2, [20]).then(() => db.transaction((tx) => nestedWrite(tx, 3, [30])));
    await expect(locked(() => work().then(fails))).rejects.toThrow('declined');
    expect([await idsOf('Stock'), await idsOf('Sale')]).toEqual([[1], []]);
  });

  it.each(['with', 'without'])(
    'stores nothing as the first write after a lost lock, %s the data layer',
    async (layer) => {
      const { db, shop, lose } = await start(connect(), layer === 'with' ? {} : { transactions: undefined });
      const result = await caught(shop.sell(() => lose('stock').then(() => nestedWrite(db, 2, [20]))));
      expect([result, await idsOf('Stock')]).toEqual(['LOCK_LOST', [1]]);
    },
  );

  it('is finished after the commit if it was not awaited, and a middleware delays it', async () => {
    const committed = gate();
    const slow: SqlMiddleware = {
      name: 'slow',
      familyId: 'sql',
      activityStarted: ({ kind }) => (String(kind) === 'orm-call' ? committed.passed : undefined),
    };
    const { db, locked } = await start(connect({ middleware: [slow] }));
    let late: unknown;
    await locked(() => void (late = caught(nestedWrite(db, 2, [20]))));
    committed.open();
    expect([await late, await idsOf('Sale')]).toEqual(['fine', [20]]);
  });
});

it('rolls back to the right savepoint, after an inner one was rolled back', async () => {
  const { db, locked } = await start();
  const inner = (id: number) =>
    db.transaction((tx) => caught(tx.transaction((on) => sell(on, id).then(fails))));
  await locked(() =>
    db.transaction(async (tx) => {
      await sell(tx, 1);
      await caught(
        tx.transaction((on) =>
          sell(on, 2)
            .then(() => inner(3))
            .then(fails),
        ),
      );
    }),
  );
  expect(await idsOf('Sale')).toEqual([1]);
});

it('without a lock, stores no more of a write that is not awaited than Prisma alone', async () => {
  const outcomeOn = async (db: Prisma8, id: number) => {
    let late: unknown;
    await db.transaction((tx) => Promise.resolve(void (late = caught(sell(tx, id)))));
    return [await late, (await idsOf('Sale')).includes(id)];
  };
  expect(await outcomeOn((await start()).db, 1)).toEqual(await outcomeOn(connect(), 2));
});

it('without a lock, stores and rejects a write that is on its way at the COMMIT, as Prisma alone does', async () => {
  const waiters = `SELECT 1 FROM pg_locks WHERE NOT granted AND relation = '"Sale"'::regclass`;
  const outcomeOn = async (db: Prisma8, id: number) => {
    const hasReturned = gate();
    let late: unknown;
    let ending: unknown;
    await bench.dataSource.transaction(async (blocker) => {
      await blocker.query('LOCK TABLE "Sale"');
      ending = db.transaction(async (tx) => {
        late = rawOnPrisma8(tx, `INSERT INTO "Sale" VALUES (${id}, 1) RETURNING id`).catch(String);
        await eventually('the write waits', async () => (await blocker.query<unknown[]>(waiters)).length > 0);
        hasReturned.open();
      });
      await hasReturned.passed;
    });
    await ending;
    return [await late, (await idsOf('Sale')).includes(id)];
  };
  const alone = await outcomeOn(connect(), 2);
  expect(alone).toEqual([expect.stringContaining('The statement may have been sent'), true]);
  expect(await outcomeOn((await start()).db, 1)).toEqual(alone);
});

it('waits for a write that is not awaited, in a transaction that is begun under a lock', async () => {
  const { db, shop } = await start();
  let late: unknown;
  await shop.sell(() =>
    db.transaction(async (tx) => {
      late = caught(sell(tx, 1).then(() => sell(tx, 2)));
      await sell(tx, 3);
    }),
  );
  expect([await late, await idsOf('Sale')]).toEqual(['fine', [1, 2, 3]]);
});

it('lets the queries that a failed nested transaction has not awaited end, and undoes them', async () => {
  const { db, locked } = await start();
  const late: unknown[] = [];
  const abandon = (tx: Queries) => (late.push(caught(count(tx))), fails());
  await locked(() =>
    caught(db.transaction(abandon)).then(() => db.transaction((tx) => caught(tx.transaction(abandon)))),
  );
  expect([await Promise.all(late), await quantityOf(bench)]).toEqual([['fine', 'fine'], 0]);
});

describe('a middleware', () => {
  /** Records how each INSERT has ended, by the id of its row. A cache stores and drops its entries by that. */
  function recorder() {
    const outcomes: Record<string, string> = {};
    const key = Symbol('id');
    const middleware: SqlMiddleware = {
      name: 'recorder',
      familyId: 'sql',
      beforeEncode: ({ params }, context) => void (context.state(key)['id'] = params[0]),
      activityFinalized({ kind }, { outcome }, context) {
        if (kind === 'statement')
          outcomes[String(context.state(key)['id'])] =
            `${context.inTransaction() ? 'inside' : 'outside'}, ${outcome}`;
      },
    };
    return { outcomes, middleware: [middleware] };
  }

  it('learns at the end of a locked call which of its statements are stored', async () => {
    const { outcomes, middleware } = recorder();
    const { db, locked } = await start(connect({ middleware }));
    const insert = (id: number) =>
      db.execute(db.raw.sql`INSERT INTO "Sale" VALUES (${id}, 1)`.affectedCount().build());
    await locked(async () => {
      await sell(db, 1).then(() => insert(2));
      await locked(() => sell(db, 3), 'other');
      await caught(locked(() => sell(db, 4).then(fails), 'other'));
      await caught(db.transaction(() => insert(5).then(fails)));
      await db.transaction((tx) => caught(tx.transaction(() => sell(db, 6).then(fails))));
      await outsideLocks(() => sell(db, 7));
      expect(Object.keys(outcomes)).toEqual(['4', '5', '6', '7']);
    });
    await caught(locked(() => sell(db, 8).then(fails)));
    const [stored, undone] = ['inside, committed', 'inside, rolled-back'];
    expect(outcomes).toEqual({
      1: stored,
      2: stored,
      3: stored,
      4: undone,
      5: undone,
      6: undone,
      7: 'outside, committed',
      8: undone,
    });
    expect(await idsOf('Sale')).toEqual([1, 2, 3, 7]);
  });

  it('that throws after the COMMIT does not make the call look rolled back', async () => {
    const failing: SqlMiddleware = {
      name: 'failing',
      familyId: 'sql',
      activityEnded: ({ kind }) => (kind === 'transaction' ? fails() : undefined),
    };
    const { db, locked } = await start(connect({ middleware: [failing] }));
    const receipt = jest.fn();
    await expect(locked(() => sell(db, 1).then(() => afterCommit(receipt)))).rejects.toThrow('declined');
    await eventually('the receipt', () => receipt.mock.calls.length === 1);
    expect(await idsOf('Sale')).toEqual([1]);
  });
});

describe('with the option cursor', () => {
  const withRows = async (options?: LockModuleOptions) => {
    await bench.dataSource.query('INSERT INTO "Stock" SELECT id, 0 FROM generate_series(2, 9) AS id');
    return start(connect({ cursor: { batchSize: 2 } }), options);
  };

  it('a locked method can write in a loop over the rows', async () => {
    const { db, locked } = await withRows();
    await locked(async () => {
      for await (const { id } of db.orm.public.Stock.all()) await sell(db, id);
    });
    expect(await idsOf('Sale')).toHaveLength(9);
  });

  it('a lock without a transaction, and a transaction without a lock, read in batches', async () => {
    const { db, shop } = await withRows();
    await bench.dataSource.query('CREATE SEQUENCE rows_read');
    const readOne = async (on: Queries) => {
      const plan = db.raw.sql`SELECT nextval('rows_read') FROM "Stock"`.affectedCount().build();
      const rows = on.query(plan)[Symbol.asyncIterator]();
      await rows.next().then(() => rows.return?.());
    };
    await shop.sell(() => readOne(db));
    await db.transaction(readOne);
    expect(await bench.dataSource.query('SELECT last_value FROM rows_read')).toEqual([{ last_value: '4' }]);
  });

  it.each([true, false])(
    "a lock (transaction: %s) works in a loop over the rows of the application's transaction",
    async (transaction) => {
      const { db, locks } = await withRows();
      await db.transaction(async (tx) => {
        for await (const { id } of tx.orm.public.Stock.all())
          await locks.run(`stock:${id}`, () => sell(db, id), { transaction });
      });
      expect(await idsOf('Sale')).toHaveLength(9);
    },
  );

  it('outsideLocks() reads its rows outside the transaction', async () => {
    const { db, locked } = await withRows();
    const seen = await locked(() =>
      sell(db, 1).then(() => Array.fromAsync(outsideLocks(() => db.orm.public.Sale.all()))),
    );
    expect(seen).toEqual([]);
  });
});

describe("Prisma's transactionOptions", () => {
  it('end a locked call at their timeout, which keeps its lock until the method has ended', async () => {
    const { db, locked, isHeld } = await start(connect({ transactionOptions: { timeout: 1_000 } }));
    let seen: unknown;
    const call = locked(async () => {
      await caught(sell(db, 1));
      await eventually(
        'the timeout',
        async () => (await caught(rawOnPrisma8(db, 'DELETE FROM "Sale" WHERE false'))) !== 'fine',
      );
      await sleep(50);
      seen = [await caught(sell(db, 2)), isHeld('stock')];
    });
    const result = await caught(call);
    if (result === 'LOCK_UNAVAILABLE')
      notRun('The machine is so busy that the timeout came before the method.');
    expect([result, await idsOf('Sale')]).toEqual(['RUNTIME.TRANSACTION_TIMEOUT', []]);
    expect(seen).toEqual(['RUNTIME.TRANSACTION_TIMEOUT', true]);
  });

  it('give a locked call their isolation level, which a nested transaction may repeat', async () => {
    const { db, locked } = await start(connect({ transactionOptions: { isolationLevel: 'Serializable' } }));
    const level = (on: Queries) => rawOnPrisma8(on, 'SHOW transaction_isolation');
    const options = { isolationLevel: 'Serializable', timeout: 1 };
    const seen = await locked(() => db.transaction((tx) => sleep(20).then(() => level(tx)), options));
    expect(seen).toEqual([{ transaction_isolation: 'serializable' }]);
  });
});

describe("a lock that is lost in the application's transaction", () => {
  it('frees the connection at once, and is named by the next query on a tx', async () => {
    const { db, locked, lose } = await start(connect({ poolOptions: { max: 1 } }));
    let late: unknown;
    const work = (tx: Queries) =>
      locked(async () => {
        await sell(tx, 1).then(() => lose('stock'));
        await outsideLocks(() => sell(db, 2));
        late = await caught(sell(tx, 3));
      });
    expect(await caught(db.transaction((tx) => tx.transaction(work)))).toBe('LOCK_LOST');
    expect([late, await idsOf('Sale')]).toEqual(['LOCK_LOST', [2]]);
  });

  it('closes the connection if the ROLLBACK fails, so that no other request gets its transaction', async () => {
    const pool = new Pool({ connectionString: bench.server.url, max: 1 });
    cleanUps.push(() => pool.end());
    // The connection stays usable, as it does after the `query_timeout` of pg.
    pool.once('connect', (client: Client) => {
      const send = client.query.bind(client) as (...args: unknown[]) => unknown;
      const query = (...args: unknown[]) => (args[0] === 'ROLLBACK' ? fails() : send(...args));
      Object.assign(client, { query });
    });
    // Prisma's driver would close it too, but with an error of its own.
    const reasons: string[] = [];
    pool.on('release', (error) => error && reasons.push(error.message));
    const { db, locked, lose } = await start(connect({ pg: pool }));
    const work = (tx: Queries) => locked(() => sell(tx, 1).then(() => lose('stock')));
    expect(await caught(db.transaction(work))).toBe('LOCK_LOST');
    await db.transaction((tx) => sell(tx, 2));
    expect([reasons, await idsOf('Sale')]).toEqual([[expect.stringContaining('declined')], [2]]);
  });
});

describe("the application's wrapper of db.transaction()", () => {
  type Work = (tx: Queries) => Promise<unknown>;
  type Wrap = (begin: (around?: Work) => Promise<unknown>, work: Work) => Promise<unknown>;
  const wrapped = (db: Prisma8, wrap: Wrap) =>
    ({
      ...db,
      transaction: (work: Work, options?: object) =>
        wrap((around) => db.transaction(around ?? work, options), work),
    }) as Prisma8;

  it('can send statements before and after the callback, also of a locked call', async () => {
    let id = 100;
    const audit: Wrap = (begin, work) =>
      begin(async (tx) => {
        await sell(tx, ++id);
        const result = await work(tx);
        return sell(tx, ++id).then(() => result);
      });
    const original = connect();
    const { db, locked, shop, isHeld } = await start(wrapped(original, audit), {}, [original]);
    await locked(() => db.transaction((tx) => sell(tx, 1)));
    const isKept = await db.transaction((tx) => shop.sell(() => sell(tx, 2)).then(() => isHeld('stock')));
    expect([isKept, await idsOf('Sale')]).toEqual([true, [1, 2, 101, 102, 103, 104, 105, 106]]);
  });

  it('can begin a savepoint after the callback', async () => {
    const audit: Wrap = (begin, work) =>
      begin((tx) => work(tx).then(() => tx.transaction((inner) => sell(inner, 2))));
    const { db } = await start(wrapped(connect(), audit));
    await db.transaction((tx) => sell(tx, 1));
    expect(await idsOf('Sale')).toEqual([1, 2]);
  });

  it.each(['before', 'after'])('can have a second transaction, which ends %s the first', async (end) => {
    let id = 100;
    const audit: Wrap = async (begin, work) => {
      const [hasBegun, mayEnd] = [gate(), gate()];
      const side = begin((tx) =>
        sell(tx, ++id)
          .then(hasBegun.open)
          .then(() => mayEnd.passed),
      );
      const own = begin(async (tx) => {
        await (end === 'before' ? (mayEnd.open(), side) : hasBegun.passed);
        return work(tx);
      });
      return own.finally(() => (mayEnd.open(), side));
    };
    const { db, locked, shop } = await start(wrapped(connect(), audit));
    await db.transaction((tx) => sell(tx, 1).then(() => sell(tx, 2)));
    await db.transaction((tx) => shop.sell(() => sell(tx, 3).then(() => sell(db, 4))));
    await locked(() => sell(db, 5));
    await expect(locked(() => sell(db, 6).then(fails))).rejects.toThrow('declined');
    expect(await idsOf('Sale')).toEqual([1, 2, 3, 4, 5, 101, 102, 103, 104]);
  });

  it('can have a second transaction that begins inside the first', async () => {
    const audit: Wrap = (begin, work) =>
      begin((tx) => begin((side) => work(tx).finally(() => sell(side, 100))));
    const { db, locked } = await start(wrapped(connect(), audit));
    let seen: unknown;
    const idOf = (on: Queries) => rawOnPrisma8(on, 'SELECT pg_backend_pid()');
    await db.transaction((tx) => locked(async () => (seen = [await idOf(db), await idOf(tx)])));
    const [ofClient, ofTx] = seen as unknown[];
    expect(ofClient).toEqual(ofTx);
  });

  it('can call db.transaction() again, which keeps its own locks until its commit', async () => {
    let isKept: boolean | undefined;
    let calls = 0;
    const audit = () => db.transaction((tx) => shop.sell(() => sell(tx, 2)).then(() => isHeld('stock')));
    const auditing: Wrap = (begin, work) =>
      begin(async (tx) => {
        if (calls++ === 0) isKept = await audit();
        return work(tx);
      });
    const { db, shop, isHeld } = await start(wrapped(connect(), auditing));
    await db.transaction((tx) => sell(tx, 1));
    expect([isKept, await idsOf('Sale')]).toEqual([true, [1, 2]]);
  });

  it('waits for the locked method if its deadline passes inside a transaction with a lock', async () => {
    const [isLate, hasGivenUp] = [gate(), gate()];
    const deadline: Wrap = (begin, work) =>
      begin((tx) => Promise.race([work(tx), isLate.passed.then(fails)]).finally(hasGivenUp.open));
    const { db, locked } = await start(wrapped(connect(), deadline));
    let late: unknown;
    const work = async () => {
      await sell(db, 1).then(isLate.open);
      // Prisma asks for the rollback in the same turn of the event loop.
      await hasGivenUp.passed.then(() => nextTurn());
      late = await caught(sell(db, 2));
    };
    expect([await caught(locked(work)), late, await idsOf('Sale')]).toEqual(['declined', 'fine', []]);
  });

  it('can hold a connection of its own', async () => {
    const original = connect();
    const holding: Wrap = async (begin) => {
      const connection = await original.runtime().connection();
      return begin().finally(() => connection.release());
    };
    const { db, locked } = await start(wrapped(original, holding));
    await db.transaction((tx) => sell(tx, 1));
    await locked(() => sell(db, 2));
    expect(await idsOf('Sale')).toEqual([1, 2]);
  });

  it.each(['inside', 'around'])('can have a deadline %s a transaction without a lock', async (where) => {
    const [isLate, mayEnd] = [gate(), gate()];
    const limited = (work: Promise<unknown>) => Promise.race([work, isLate.passed.then(fails)]);
    const deadline: Wrap = (begin, work) =>
      where === 'inside' ? begin((tx) => limited(work(tx))) : limited(begin());
    const { db } = await start(wrapped(connect(), deadline));
    const hanging = (tx: Queries) =>
      sell(tx, 1)
        .then(isLate.open)
        .then(() => mayEnd.passed)
        .then(fails);
    await expect(db.transaction(hanging)).rejects.toThrow('declined');
    mayEnd.open();
    expect(await idsOf('Sale')).toEqual([]);
  });

  it('keeps its own error if it rolls a locked call back', async () => {
    const { db, locked } = await start(
      wrapped(connect(), (begin, work) => begin((tx) => work(tx).then(fails))),
    );
    expect([await caught(locked(() => sell(db, 1))), await idsOf('Sale')]).toEqual(['declined', []]);
  });

  it('retries a transaction without a lock, but never a locked method', async () => {
    const { db, locked } = await start(wrapped(connect(), (begin) => begin().catch(() => begin())));
    let attempts = 0;
    const work = (on: Queries) => sell(on, ++attempts).then(() => attempts % 2 === 1 && fails());
    await db.transaction(work);
    await expect(locked(() => work(db))).rejects.toThrow('declined');
    expect([attempts, await idsOf('Sale')]).toEqual([3, [2]]);
  });

  it.each(['with', 'without'])(
    'retries a transaction that has a lock inside, %s the data layer',
    async (layer) => {
      const retrying = wrapped(connect(), (begin) => begin().catch(() => begin()));
      const { db, shop, isHeld } = await start(retrying, layer === 'with' ? {} : { transactions: undefined });
      const receipts: number[] = [];
      let attempts = 0;
      const isKept = await db.transaction(async (tx) => {
        const id = ++attempts;
        await shop.sell(() => sell(tx, id).then(() => afterCommit(() => receipts.push(id))));
        return id === 1 ? fails() : isHeld('stock');
      });
      await eventually('the receipt', () => receipts.length > 0);
      expect([isKept, isHeld('stock'), receipts, await idsOf('Sale')]).toEqual([true, false, [2], [2]]);
    },
  );

  it('does not turn a failed COMMIT of a locked call into a success by a retry', async () => {
    await bench.dataSource.query('CREATE TABLE late_check (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)');
    const { db, locked } = await start(wrapped(connect(), (begin) => begin().catch(() => begin())));
    expect(await caught(locked(() => rawOnPrisma8(db, 'INSERT INTO late_check VALUES (1), (1)')))).toBe(
      '23505',
    );
  });

  it('sends nothing on a connection that a lost lock has given back', async () => {
    let late: unknown;
    const logging: Wrap = (begin, work) =>
      begin((tx) => work(tx).finally(async () => (late = await caught(sell(tx, 2)))));
    const { db, shop, lose } = await start(wrapped(connect(), logging));
    const work = (tx: Queries) => shop.sell(() => sell(tx, 1).then(() => lose('stock')));
    expect([await caught(db.transaction(work)), late, await idsOf('Sale')]).toEqual([
      'LOCK_LOST',
      'LOCK_LOST',
      [],
    ]);
  });

  it('is named if it begins no transaction for a locked call', async () => {
    const { db, locked } = await start(wrapped(connect(), (_begin, work) => work({} as never)));
    await expect(db.transaction(() => Promise.resolve(1))).resolves.toBe(1);
    await expect(locked(() => sell(db, 1))).rejects.toThrow("the client's method transaction was replaced");
  });

  it("can't commit a failed call by swallowing its error", async () => {
    const { db, locked } = await start(
      wrapped(connect(), (begin, work) => begin((tx) => work(tx).catch(() => undefined))),
    );
    await expect(locked(() => sell(db, 1).then(fails))).rejects.toThrow('declined');
    expect(await idsOf('Sale')).toEqual([]);
  });
});

it('rejects a write of a locked method on a connection of its own', async () => {
  const { db, locked } = await start();
  const call = locked(async () => {
    const connection = await db.runtime().connection();
    await connection
      .execute(db.raw.sql`DELETE FROM "Stock"`.affectedCount().build())
      .finally(() => connection.release());
  });
  await expect(call).rejects.toThrow('it would run outside the transaction');
  expect(await idsOf('Stock')).toEqual([1]);
});

describe.each([true, false])('withTransaction(), with transaction: %s', (transaction) => {
  async function open() {
    const app = await start(connect(), transaction ? {} : { transactions: undefined });
    const { db } = app;
    return {
      ...app,
      run: <T>(work: () => PromiseLike<T> | T) =>
        app.locks.run('stock', async () => await work(), { transaction }),
      begin: <T>(work: (on: Queries, tx: unknown) => Promise<T>) =>
        withTransaction(db.runtime(), (tx) =>
          work({ orm: orm({ runtime: tx, context: db.context }) } as Queries, tx),
        ),
    };
  }

  it('keeps a lock until its commit, so that a write after the locked read is not lost', async () => {
    const { begin, run, isHeld } = await open();
    const addOne = async (on: Queries) => {
      const stock = on.orm.public.Stock.where({ id: 1 });
      const { quantity } = (await run(() => stock.first())) ?? {};
      await sleep(20);
      await stock.updateFirst({ quantity: Number(quantity) + 1 });
    };
    await times(4, () => begin(addOne));
    expect([await quantityOf(bench), isHeld('stock')]).toEqual([4, false]);
  });

  it('lets a method without a transaction of its own write through the tx that it gets', async () => {
    const { begin, shop, isHeld } = await open();
    const isKept = await begin((on, tx) => shop.sell(() => sell(on, 1), tx).then(() => isHeld('stock')));
    expect([isKept, await idsOf('Sale')]).toEqual([true, [1]]);
  });

  it('runs afterCommit() only after its own commit, and releases its lock after a rollback', async () => {
    const { db, begin, run, isHeld } = await open();
    const receipts: string[] = [];
    const send = (name: string) => afterCommit(() => receipts.push(name));
    await caught(begin(async () => run(() => 0).then(fails)));
    const readOnDb = () => db.orm.public.Stock.first({ id: 1 });
    await caught(
      begin((on) =>
        sell(on, 1)
          .then(readOnDb)
          .then(() => (send('undone'), fails())),
      ),
    );
    expect(isHeld('stock')).toBe(false);
    await begin(async () => {
      await caught(begin(async () => (send('inner'), fails())));
      send('outer');
      await nextTurn();
      expect(receipts).toEqual([]);
    });
    await eventually('the receipt', () => receipts.length > 0);
    expect(receipts).toEqual(['outer']);
  });

  it('runs afterCommit() after its rollback if the writes were on db, and so are stored', async () => {
    const { db, begin, run } = await open();
    const receipts: number[] = [];
    const sellOnDb = (id: number) => sell(db, id).then(() => afterCommit(() => receipts.push(id)));
    await caught(begin(() => run(() => sellOnDb(1)).then(fails)));
    await caught(begin(() => sellOnDb(2).then(fails)));
    await eventually('both receipts', () => receipts.length === 2);
    expect(await idsOf('Sale')).toEqual([1, 2]);
  });

  it('keeps a lock until the outer of two has ended', async () => {
    const { begin, run, isHeld } = await open();
    expect(await begin(() => begin(() => run(() => 0)).then(() => isHeld('stock')))).toBe(true);
  });

  it('releases the locks of each transaction on a connection that a helper has requested with undefined', async () => {
    const { db, run, isHeld } = await open();
    const connection = await (
      db.runtime().connection as (
        options: undefined,
      ) => ReturnType<ReturnType<typeof db.runtime>['connection']>
    )(undefined);
    const held: boolean[] = [];
    for (const end of ['commit', 'rollback'] as const) {
      const manual = await connection.transaction();
      await run(() => 0);
      await manual[end]();
      held.push(isHeld('stock'), await run(() => 0).then(() => isHeld('stock')));
    }
    await connection.release();
    expect(held).toEqual([false, false, false, false]);
  });

  it('keeps no lock of its caller, of outsideLocks(), or of code after a transaction without a callback', async () => {
    const { db, begin, run, isHeld } = await open();
    const [hasBegun, mayEnd] = [gate(), gate()];
    const isKept = () => run(() => 0).then(() => isHeld('stock'));
    const beside = begin(() => (hasBegun.open(), mayEnd.passed));
    const seen = [await hasBegun.passed.then(isKept)];
    mayEnd.open();
    seen.push(await beside.then(() => begin(() => outsideLocks(isKept))));
    const connection = await db.runtime().connection();
    const manual = await connection.transaction();
    seen.push(await isKept());
    await manual.rollback().finally(() => connection.release());
    expect(seen).toEqual([false, false, false]);
  });

  it('stores nothing if its lock is lost before the commit', async () => {
    const { begin, run, lose } = await open();
    const work = (on: Queries) =>
      run(() => 0)
        .then(() => sell(on, 1))
        .then(() => lose('stock'));
    await expect(begin(work)).rejects.toMatchObject({ cause: { code: 'LOCK_LOST' } });
    expect(await idsOf('Sale')).toEqual([]);
  });

  it('releases its lock at its timeout', async () => {
    const { db, shop, isHeld } = await open();
    const mayEnd = gate();
    const work = () => shop.sell(() => 0).then(() => mayEnd.passed);
    expect(await caught(withTransaction(db.runtime(), work, { timeout: 300 }))).toBe(
      'RUNTIME.TRANSACTION_TIMEOUT',
    );
    await eventually('the release', () => !isHeld('stock'));
    mayEnd.open();
  });

  it('rejects a call that gets the tx of a client which is no provider', async () => {
    const { shop } = await open();
    const call = withTransaction(connect().runtime(), (tx) => shop.sell(() => 0, tx));
    await expect(call).rejects.toThrow("whose commit the library can't see");
  });
});

it("throws Prisma's own error if a migration has outdated a prepared statement, as db.transaction() does", async () => {
  const { db, locked } = await start(connect({ poolOptions: { max: 1 } }));
  await bench.dataSource.query('CREATE TABLE migrated (id int)');
  const prepared = await db.prepare({}, () => db.raw.sql`SELECT id FROM migrated`.affectedCount().build());
  const read = () => caught(locked(() => prepared.execute(db.runtime(), {})));
  const before = await read();
  await bench.dataSource.query('ALTER TABLE migrated ALTER id TYPE bigint');
  expect([before, await read(), await read()]).toEqual(['fine', 'DRIVER.PREPARE_FAILED', 'fine']);
});

describe('a later version of Prisma', () => {
  type Members = Record<string, (...args: unknown[]) => unknown>;
  const runtimeOf = (db: Prisma8) => db.runtime() as unknown as Members;
  const driverOf = (db: Prisma8) => runtimeOf(db)['driver'] as unknown as Members;
  const INSERT = { sql: 'INSERT INTO "Sale" VALUES (2, 1)' };

  it.each([
    ['one statement', INSERT],
    ['a list of statements', [INSERT]],
  ])('fails a locked call whose driver sends %s by an unknown method', async (_, argument) => {
    const db = connect();
    const driver = driverOf(db);
    const execute = driver['execute'].bind(driver);
    const later = { sendLater: (given: unknown) => execute([given].flat()[0]) };
    Object.setPrototypeOf(
      driver,
      Object.setPrototypeOf(later, Object.getPrototypeOf(driver) as object) as object,
    );
    const { locked } = await start(db);
    const send = async () => await driver['sendLater'](argument);
    await expect(locked(() => sell(db, 1).then(() => caught(send())))).rejects.toThrow(
      "driver's sendLater()",
    );
    expect(await idsOf('Sale')).toEqual([]);
    await locked(() => outsideLocks(send));
    expect(await idsOf('Sale')).toEqual([2]);
  });

  it('can explain a statement in a locked call, and use a new method that sends none', async () => {
    const db = connect();
    Object.assign(driverOf(db), { describe: () => 'a pool' });
    const { locked } = await start(db);
    const driver = driverOf(db);
    const seen = await locked(() =>
      Promise.all([driver['explain'](INSERT), driver['describe']({ full: true })]),
    );
    expect(seen).toEqual([{ rows: [expect.anything()] }, 'a pool']);
  });

  it.each(['query', 'execute', 'acquireConnection'])('does not start without driver.%s', async (name) => {
    const db = connect();
    Object.assign(driverOf(db), { [name]: undefined });
    await expect(start(db)).rejects.toThrow(`This version of Prisma has no runtime().driver.${name},`);
  });

  it("does not start without the client's stack", async () => {
    const db = connect();
    Reflect.deleteProperty(db, 'stack');
    await expect(start(db)).rejects.toThrow('This version of Prisma has no stack,');
  });

  it.each(['acceptsChildren', 'adopt'])("fails a locked call without an activity's %s", async (name) => {
    const db = connect();
    const begin = runtimeOf(db)['ea_beginTransactionOn'].bind(db.runtime());
    runtimeOf(db)['ea_beginTransactionOn'] = async (...args) => {
      const begun = (await begin(...args)) as { stack: { top: { activity: object } } };
      Object.assign(begun.stack.top.activity, { [name]: undefined });
      return begun;
    };
    const { locked } = await start(db);
    await expect(locked(() => sell(db, 1))).rejects.toThrow(`has no stack.top.activity.${name},`);
  });

  it("fails a locked call without a route's scope, even if the method catches the error", async () => {
    const db = connect();
    const routeOf = runtimeOf(db)['queryableRoute'].bind(db.runtime());
    runtimeOf(db)['queryableRoute'] = (...args) => ({ ...(routeOf(...args) as object), scope: undefined });
    const { locked } = await start(db);
    await expect(locked(() => caught(nestedWrite(db, 2, [20])))).rejects.toThrow('has no route.scope,');
    expect(await idsOf('Stock')).toEqual([1]);
  });
});

describe('the setup', () => {
  it("works with the application's pool and sqlLock()", async () => {
    const pg = new Pool({ connectionString: bench.server.url });
    cleanUps.push(() => pg.end());
    const { db, locked } = await start(connect({ pg }), { strategy: sqlLock({ url: bench.server.url }) });
    await times(8, () => locked(() => count(db)));
    expect(await quantityOf(bench)).toBe(8);
  });

  it("begins a new transaction in a callback of pg, which has the async context of its connection's first user", async () => {
    const pool = new Pool({ connectionString: bench.server.url });
    const { db, locked } = await start(connect({ pg: pool }));
    await caught(db.transaction(fails));
    const work = () => db.transaction((tx) => sell(tx, 1)).then(() => locked(() => sell(db, 2)));
    const result = await new Promise((resolve) => pool.query('SELECT 1', () => resolve(caught(work()))));
    expect([result, await idsOf('Sale'), pool.idleCount]).toEqual(['fine', [1, 2], pool.totalCount]);
    await pool.end();
  });

  it('rejects a locked call on a single pg.Client, whose transaction other requests would share', async () => {
    const pg = new Client({ connectionString: bench.server.url });
    cleanUps.push(() => pg.end());
    const { db, locked } = await start(connect({ pg }));
    await expect(locked(() => count(db))).rejects.toThrow('needs a pool');
    expect(await quantityOf(bench)).toBe(0);
  });

  it('finds a client that gets its address later', async () => {
    const { db, locked } = await start(connect({ url: undefined }));
    await db.connect({ url: bench.server.url });
    await expect(locked(() => count(db).then(fails))).rejects.toThrow('declined');
    expect(await quantityOf(bench)).toBe(0);
  });

  it('leaves the application free to connect the client to another address, without the data layer', async () => {
    const { db, shop, lose } = await start(connect({ url: `${bench.server.url}_missing` }), {
      transactions: undefined,
    });
    await db.connect({ url: bench.server.url });
    expect(await caught(shop.sell(() => lose('stock').then(() => count(db))))).toBe('LOCK_LOST');
  });

  it('does not start beside a second client, whose writes a rollback would miss', async () => {
    await expect(start(connect(), {}, [connect()])).rejects.toThrow(
      'other clients of Prisma among the providers: DB1',
    );
  });

  it('does not start if Prisma has renamed a member of its runtime', async () => {
    const db = connect();
    Object.assign(db.runtime(), { parentOf: undefined });
    await expect(start(db)).rejects.toThrow('This version of Prisma has no runtime().parentOf');
  });

  it('is not needed to keep a lock until the commit, even if Prisma hides its driver', async () => {
    const { db, shop } = await start(
      { ...connect(), runtime: () => ({}) as never },
      { transactions: undefined },
    );
    await times(6, () => db.transaction((tx) => shop.sell(() => count(tx)).then(() => sleep(10))));
    expect(await quantityOf(bench)).toBe(6);
  });
});
