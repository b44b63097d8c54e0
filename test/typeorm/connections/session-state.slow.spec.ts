// Locks borrow the connections of the application's pool, and give them back as they came.
import { createRequire } from 'node:module';
import { Logger } from '@nestjs/common';
import {
  SpeedUpDistributedLock1798243200000 as Version4,
  SpeedUpDistributedLockRows1798329600000 as Version5,
} from 'nestjs-distributed-lock/typeorm';
import type { DataSource, MigrationInterface, QueryRunner } from 'typeorm';
import { notRun } from '../../support/not-run';
import { describeOnDatabases, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { Stock } from '../../support/typeorm/stock.entity';

beforeAll(() => void Logger.overrideLogger(false));

/** A mysql2 that copies each `character_set_client` that the server reports into the options of its pool. MikroORM brings one. */
function oldMysql2(): unknown {
  const load = createRequire(require.resolve('@mikro-orm/mysql'));
  const { version } = load('mysql2/package.json') as { version: string };
  if (version.localeCompare('3.23', 'en', { numeric: true }) >= 0) notRun('Needs mysql2 3.22 or older.');
  return load('mysql2');
}

describeOnDatabases('the application’s pool', (bench, isPostgres, isMysql) => {
  const migrate = (migration: MigrationInterface, way: 'up' | 'down') =>
    bench.dataSource.transaction((manager) => migration[way](manager.queryRunner as QueryRunner));

  beforeAll(() => bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: 0 }));

  /** Sends each kind of the library's statements. */
  async function useLocks(dataSource: DataSource) {
    const strategy = bench.strategy({ resources: { stock: Stock } }, dataSource);
    const lock = async (key: string, request = {}, work = () => Promise.resolve()) => {
      const lease = await strategy.acquire(lockRequest(key, request));
      await lease.transaction?.run(work);
      await lease.transaction?.commit();
      await lease.release();
    };
    const fences = [{ key: 'fenced', token: Date.now() * 1_000 }];
    const transactions = bench.transactions({}, dataSource);
    await transactions.connect?.();
    const fence = () => transactions.run({ fences, signal: new AbortController().signal }, async () => {});
    await lock('stock:1');
    await Promise.all(['stock:1', 'stock:1', 'plain', 'plain'].map((key) => lock(key)));
    await lock('outer', { holdAtLeast: 1 }, () => lock('stock:1').then(fence));
    await fence();
    await dataSource.transaction(() => lock('plain').then(() => lock('plain').then(fence)));
    const holder = await bench.strategy().acquire(lockRequest('held'));
    for (const waitTime of [0, 100]) expect(await outcome(lock('held', { waitTime }))).toBe('LOCK_BUSY');
    expect(await outcome(lock('stock:2'))).toBe('LOCK_TARGET_NOT_FOUND');
    await holder.release();
    await strategy.forceRelease?.('held');
    await strategy.inspect?.('held');
  }

  describe.each(isMysql ? [5, 4, 3] : [5])('with version %i of the table', (version) => {
    beforeAll(async () => {
      if (version < 5) await migrate(new Version5(), 'down');
      if (version < 4) await migrate(new Version4(), 'down');
    });

    afterAll(() => migrate(new Version5(), 'up'));

    it('keeps all settings of a session', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      await dataSource.query(
        isPostgres
          ? "SET lock_timeout = '7s'; SET idle_in_transaction_session_timeout = '8min'; LOAD 'plpgsql'"
          : "SET NAMES latin1, SESSION sql_mode = 'ANSI_QUOTES', innodb_lock_wait_timeout = 7, wait_timeout = 800",
      );
      const settings = async () => {
        const all = await dataSource.query<object[]>(isPostgres ? 'SHOW ALL' : 'SHOW SESSION VARIABLES');
        return all
          .map((row) => Object.values(row).slice(0, 2).join(' '))
          .filter((text) => !/^(timestamp|last_gtid|rand_seed\d|statement_id) /.test(text));
      };
      const before = await settings();
      await useLocks(dataSource);
      expect(await settings()).toEqual(before);
      if (!isPostgres)
        expect(await dataSource.query('SELECT CONCAT(RELEASE_ALL_LOCKS()) AS n')).toEqual([{ n: '0' }]);
    });

    it('begins the next transaction with its own isolation level', async () => {
      if (isPostgres) notRun('Applies to MariaDB and MySQL only.'); // There, a level can be set for the next transaction.
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      await useLocks(dataSource);
      await dataSource.transaction(async (manager) => {
        const first = await manager.findOneBy(Stock, { id: 1 });
        await bench.dataSource.manager.increment(Stock, { id: 1 }, 'quantity', 1);
        expect(await manager.findOneBy(Stock, { id: 1 })).toEqual(first);
      });
    });

    it.each([undefined, 'utf8'])('keeps the collation of an old mysql2 (charset: %s)', async (charset) => {
      if (isPostgres) notRun('Applies to MariaDB and MySQL only.');
      const dataSource = await bench.openDataSource({ more: { driver: oldMysql2(), charset } });
      const collation = () => dataSource.query('SELECT @@collation_connection, SLEEP(0.1)');
      const before: unknown = await collation();
      await useLocks(dataSource);
      // More than are open, so that the pool makes new connections.
      expect(await Promise.all(Array.from({ length: 8 }, collation))).toEqual(Array(8).fill(before));
    });
  });

  it('keeps a named lock of the application through a call in its transaction', async () => {
    if (isPostgres) notRun('Applies to MariaDB and MySQL only.');
    const dataSource = await bench.openDataSource({ poolSize: 1 });
    const strategy = bench.strategy({}, dataSource);
    await strategy.connect?.();
    await dataSource.query("DO GET_LOCK('of the application', 0)");
    await dataSource.transaction(async () => (await strategy.acquire(lockRequest('plain'))).release());
    const held = "SELECT CONCAT_WS(' ', RELEASE_LOCK('of the application'), RELEASE_ALL_LOCKS()) AS held";
    expect(await dataSource.query(held)).toEqual([{ held: '1 0' }]);
  });
});
