import { randomBytes } from 'node:crypto';
import { Logger } from '@nestjs/common';
import type { TestingModule } from '@nestjs/testing';
import { LockService, memoryLock } from 'nestjs-distributed-lock';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import type { DataSource } from 'typeorm';
import { compileWithDataSource } from '../support/typeorm/application';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';

beforeAll(() => void Logger.overrideLogger(false));

describeOnDatabases('transaction: true without fences, in a new database', (bench, isPostgres, isMysql) => {
  let app: TestingModule;
  let dataSource: DataSource;
  afterEach(() => app.close());

  async function start(more: object = {}): Promise<void> {
    bench.needsOwnServer();
    const name = `db_${randomBytes(6).toString('hex')}`;
    await bench.dataSource.query(`CREATE DATABASE ${name}`);
    const url = new URL(`/${name}`, bench.server.url).href;
    dataSource = await bench.openDataSource({ more: { url, entities: [], ...more } });
    await dataSource.query('CREATE TABLE note (id int)');
    const settings = { strategy: memoryLock(), transactions: typeormTransactions() };
    app = await (await compileWithDataSource(dataSource, settings)).init();
  }

  const locked = (work: () => unknown) => app.get(LockService).run('note:1', work, { transaction: true });
  const write = () => locked(() => dataSource.query('INSERT INTO note VALUES (1)'));
  const notes = async () => (await dataSource.query<unknown[]>('SELECT id FROM note')).length;

  it.each([
    ['alone', write],
    ['in the application’s transaction', () => dataSource.transaction(write)],
  ])('commits with synchronize, %s', async (_where, call) => {
    await start({ synchronize: true });
    await call();
    expect(await notes()).toBe(1);
  });

  it('needs no migration on PostgreSQL, and names it before the method elsewhere', async () => {
    await start();
    const method = jest.fn();
    const error = await locked(method).catch(String);
    expect([error, method.mock.calls.length]).toEqual(
      isPostgres ? [undefined, 1] : [expect.stringContaining('InstallDistributedLock1798156800000'), 0],
    );
    await dataSource.runMigrations();
    await write();
    expect(await notes()).toBe(1);
  });

  it('joins the application’s transaction without a migration, except on MySQL', async () => {
    await start();
    expect(await outcome(dataSource.transaction(write))).toBe(isMysql ? 'LOCK_CONFIGURATION' : 'fine');
  });

  it('names the key in its errors', async () => {
    await start({ migrationsRun: true });
    await expect(locked(() => dataSource.query('COMMIT'))).rejects.toMatchObject({
      key: 'note:1',
      message: expect.stringContaining('the lock on "note:1"') as string,
    });
  });
});
