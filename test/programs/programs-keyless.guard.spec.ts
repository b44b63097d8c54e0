/**
 * Generated sales of mapped rows, beside deliveries that take no key. Each delivery has its row until the sale waits for it, and
 * then commits. So a snapshot from before that wait lacks the delivery, and the sale would overwrite it.
 */
import { Test } from '@nestjs/testing';
import * as fc from 'fast-check';
import type { Connection } from 'mysql2';
import { LockModule, LockTargetNotFoundError } from 'nestjs-distributed-lock';
import { lockedRow, typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager } from 'typeorm';
import { runMigration, storedDataOf, type StoredTable } from '../releases/stored-data';
import { eventually } from '../support/eventually';
import { describeWithTwin } from '../support/typeorm/lock-bench';
import { Order, Stock } from '../support/typeorm/stock.entity';
import { byHand, MethodsWithManager } from './applications';
import { endOnFailure, numRuns, seed } from './generated-programs';

/** What a transaction does before a locked call. The trigger of `write` reads, which takes the snapshot. */
type Prelude = 'nothing' | 'setting' | 'missing row' | 'note' | 'ping' | (typeof MAY_READ)[number];

const ON_DRIVER = ['query', 'execute', 'prepared statement'] as const;
const MAY_READ = ['read', 'write', 'function', ...ON_DRIVER] as const;

interface Call {
  readonly before: Prelude;
  /** For each of its rows, whether a delivery has it. */
  readonly rows: readonly boolean[];
  readonly reads: 'findOne' | 'lockedRow' | 'nothing';
  /** Whether the next call runs inside this one, before the reads. */
  readonly hasNextInside: boolean;
}

interface Sale {
  readonly begunBy: 'lock' | 'transaction' | 'READ COMMITTED' | 'runner';
  readonly calls: readonly Call[];
}

const SALES: fc.Arbitrary<Sale> = fc.record({
  begunBy: fc.constantFrom('transaction', 'transaction', 'runner', 'READ COMMITTED', 'lock'),
  calls: fc.array(
    fc.record({
      before: fc.constantFrom('nothing', 'nothing', 'nothing', 'setting', 'missing row', 'read'),
      rows: fc.array(fc.constantFrom(true, true, false), { minLength: 1, maxLength: 3 }),
      reads: fc.constantFrom('findOne', 'findOne', 'lockedRow', 'nothing'),
      hasNextInside: fc.boolean(),
    }),
    { minLength: 1, maxLength: 3 },
  ),
});

const call = (before: Prelude, size: number, reads: Call['reads'] = 'findOne'): Call => ({
  before,
  rows: Array(size).fill(true),
  reads,
  hasNextInside: false,
});

const FIRST_SALES: readonly Sale[] = [
  [call('nothing', 1)],
  [call('missing row', 1)],
  [call('setting', 3)],
  [call('note', 1)],
  [call('ping', 2)],
  [call('nothing', 1, 'nothing'), call('nothing', 1)],
  [call('write', 2)],
  [call('nothing', 1, 'nothing'), call('write', 1)],
  [call('nothing', 1, 'nothing'), call('function', 1)],
  ...ON_DRIVER.flatMap((way) => [
    [call(way, 1)],
    [call(way, 2)],
    [call('nothing', 1, 'nothing'), call(way, 1)],
  ]),
].map((calls) => ({ begunBy: 'transaction', calls }));

/** Ids have six digits, so that their keys are sorted like their numbers. */
let lastId = 100_000;

describeWithTwin('MariaDB', 'generated sales beside writers without a key', (bench, isPostgres, isMysql) => {
  beforeAll(async () => {
    await bench.dataSource.query('CREATE TABLE audit (n int)');
    if (isPostgres) return;
    const read = 'BEGIN DECLARE n int; SELECT count(*) INTO n FROM stock;';
    await bench.dataSource.query(`CREATE TRIGGER counts BEFORE INSERT ON audit FOR EACH ROW ${read} END`);
    await bench.dataSource.query(
      `CREATE FUNCTION counted() RETURNS int READS SQL DATA ${read} RETURN n; END`,
    );
  });

  async function deliver(id: number): Promise<() => Promise<void>> {
    const runner = bench.dataSource.createQueryRunner();
    await runner.startTransaction();
    await runner.manager.increment(Stock, { id }, 'quantity', 100);
    return () => runner.commitTransaction().finally(() => runner.release());
  }

  async function inTransaction(
    source: DataSource,
    begunBy: Sale['begunBy'],
    work: (manager: EntityManager) => Promise<void>,
  ): Promise<void> {
    if (begunBy === 'lock') return work(source.manager);
    if (begunBy === 'transaction') return source.transaction(work);
    return begunBy === 'runner' ? byHand(source, work) : source.transaction(begunBy, work);
  }

  const driverOf = async (manager: EntityManager) =>
    // oxlint-disable-next-line no-unsafe-optional-chaining -- the manager of a transaction has a runner
    ((await manager.queryRunner?.connect()) as Connection).promise();

  /** TypeORM doesn't see it. */
  async function readOnDriver(manager: EntityManager, way: (typeof ON_DRIVER)[number]): Promise<unknown> {
    const connection = await driverOf(manager);
    const sql = 'SELECT count(*) FROM stock';
    if (way === 'prepared statement') return (await connection.prepare(sql)).execute([]);
    return way === 'query' ? connection.query(sql) : connection.execute(sql);
  }

  /** Lasts until the end of the file, so its setup comes last. */
  async function installVersion2(): Promise<void> {
    for (const part of ['wait', 'grant'])
      await bench.dataSource.query(`DROP PROCEDURE distributed_lock_${part}`);
    await bench.dataSource.query('DROP TABLE distributed_lock, distributed_lock_token');
    await runMigration(bench.server.url, (storedDataOf('preview-2').mariadb as StoredTable).migration);
  }

  const ofMariadb = ['innodb_snapshot_isolation', 'version 2 of the lock table'];
  const setups = ['no hooks', 'subscribers', ...(isPostgres || isMysql ? [] : ofMariadb)];

  it.each(setups)(
    'lose no update, and lock no gaps before a first read, with %s',
    async (setup) => {
      if (setup.startsWith('version 2')) await installVersion2();
      const sent: string[] = [];
      const logger = { logQuery: (sql: string) => sent.push(sql), logQueryError() {}, log() {} };
      const source = await bench.openDataSource({ more: { logger } });
      const setting = isPostgres ? "SET LOCAL app.tenant = 'a'" : "SET @tenant = 'a'";
      const isStrict = setup === 'innodb_snapshot_isolation';
      if (setup === 'subscribers' || isStrict) {
        source.subscribers.push({
          ...(setup === 'subscribers' && { afterQuery() {} }),
          afterTransactionStart: ({ queryRunner }) =>
            queryRunner.query(isStrict ? 'SET innodb_snapshot_isolation = ON' : setting),
        });
      }
      const strategy = typeormLock({ resources: { stock: Stock } });
      const app = await Test.createTestingModule({
        imports: [LockModule.forRoot({ strategy, defaults: { waitTime: '1m' } })],
        providers: [{ provide: DataSource, useValue: source }, MethodsWithManager],
      }).compile();
      const methods = (await app.init()).get(MethodsWithManager);

      async function check({ begunBy, calls }: Sale): Promise<void> {
        const planned = calls.map((each) => ({ ...each, ids: each.rows.map(() => (lastId += 1)) }));
        const rows = planned.flatMap(({ ids, rows, reads }) =>
          ids.map((id, index) => ({ id, isDelivered: rows[index], sold: Number(reads !== 'nothing') })),
        );
        const stock = bench.dataSource.getRepository(Stock);
        await stock.insert(rows.map(({ id }) => ({ id, sku: String(id), quantity: 10 })));
        const deliveries = new Map<number, () => Promise<void>>();
        for (const { id, isDelivered } of rows) if (isDelivered) deliveries.set(id, await deliver(id));
        let [mayHaveRead, isLate, isOver] = [false, false, false];
        sent.length = 0;

        async function run(index: number, manager: EntityManager): Promise<void> {
          if (index === planned.length) return;
          const { before, ids, reads, hasNextInside } = planned[index];
          const lock = (keys: number[], work: () => Promise<unknown>) =>
            methods.plain(keys.map((id) => `stock:${id}`).join(' '), manager, work);
          // The driver puts the parameter into the text, where it is no function and no second statement.
          if (before === 'setting')
            await (isPostgres ? manager.query(setting) : manager.query('SET @who = ?', ['Ann (sales); EU']));
          if (before === 'note') await manager.insert(Order, { buyer: 'select one, and call me' });
          if (before === 'ping' && !isPostgres) {
            await (await driverOf(manager)).ping();
            await (await driverOf(manager)).execute('SET @who = ?', ['ann']);
          }
          if (before === 'read') await manager.query('SELECT count(*) FROM stock');
          if (before === 'write') await manager.query('INSERT INTO audit VALUES (1)');
          if (before === 'function' && !isPostgres) await manager.query('SET @n = counted()');
          const way = ON_DRIVER.find((each) => each === before);
          if (way !== undefined && !isPostgres) await readOnDriver(manager, way);
          if (before === 'missing row')
            await expect(lock([ids[0] - 90_000], jest.fn())).rejects.toThrow(LockTargetNotFoundError);
          isLate ||= mayHaveRead ||= MAY_READ.some((each) => each === before);
          await lock(ids, async () => {
            if (hasNextInside) await run(index + 1, manager);
            for (const id of reads === 'nothing' ? [] : ids) {
              mayHaveRead = true;
              const row = await (reads === 'findOne'
                ? manager.findOneByOrFail(Stock, { id })
                : lockedRow(Stock, id));
              await manager.update(Stock, id, { quantity: row.quantity - 1 });
            }
          });
          if (!hasNextInside) await run(index + 1, manager);
        }

        const sale = inTransaction(source, begunBy, (manager) => run(0, manager))
          .then(() => undefined, String)
          .finally(() => (isOver = true));
        for (const [id, commit] of deliveries) {
          const waits = async () => isOver || (await bench.waitingSessions(`= ${id} FOR UPDATE`)) > 0;
          await eventually('the sale waits for the row', waits).finally(commit);
        }
        const failure = await sale;
        // With that setting, MariaDB refuses a row that is newer than the snapshot, as it does by hand.
        if (!((isStrict || bench.checksSnapshots) && isLate && begunBy !== 'lock'))
          expect(failure).toBeUndefined();
        for (const { id, isDelivered, sold } of rows) {
          const { quantity } = await stock.findOneByOrFail({ id });
          expect(quantity).toBe(10 + (isDelivered ? 100 : 0) - (failure === undefined ? sold : 0));
        }
        if (!isLate) expect(sent.filter((sql) => sql.includes('SHARE MODE'))).toEqual([]);
      }

      try {
        await fc.assert(fc.property(SALES, check), {
          numRuns: numRuns + FIRST_SALES.length,
          examples: FIRST_SALES.map((sale) => [sale]),
          seed: seed * 100 + setups.indexOf(setup),
          includeErrorInReport: true,
          endOnFailure,
        });
      } finally {
        await app.close();
      }
    },
    120_000 + numRuns * 2_000,
  );
});
