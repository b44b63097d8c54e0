/** The models that the pages of Prisma and Drizzle show for the library's tables. */
import { createLocks } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { LOCK_COLUMNS } from '../../libs/lock/src/sql/lock-table';
import { PostgresJobTable } from '../../libs/lock/src/sql/postgres/postgres-job-table';
import { PostgresLeaseTable } from '../../libs/lock/src/sql/postgres/postgres-lease-table';
import { describeOnDatabases } from '../support/typeorm/lock-bench';
import { drizzleTablesOf, prismaTablesOf } from './model-tables';

const REFERENCE = 'docs/edge-cases/prisma-drizzle.md';

/** Without the collation, which neither ORM can declare. */
const columnsIn = (create: string) =>
  (/\(\n {2}(.*?)\n\)/s.exec(create)?.[1] ?? '').replaceAll(' COLLATE "C"', '').split(/,\s+/);

const TABLES = {
  distributed_lock: LOCK_COLUMNS.split(/,\s+/),
  distributed_lock_lease: columnsIn(new PostgresLeaseTable().create()),
  distributed_lock_job: columnsIn(new PostgresJobTable().create()),
};

const STOCK = [expect.stringMatching(/^id int/), expect.stringMatching(/^quantity int/)] as unknown;

it('shows all tables for Drizzle', () => {
  expect(drizzleTablesOf(['docs/orms/drizzle.md', REFERENCE])).toEqual({ ...TABLES, stock: STOCK });
});

it.each([7, 8])('shows all tables for Prisma %i', (version) => {
  expect(prismaTablesOf([`docs/orms/prisma.md#${version}`, `${REFERENCE}#${version}`])).toEqual({
    ...TABLES,
    Stock: STOCK,
  });
});

describeOnDatabases('the table from such a model', (bench) => {
  it('serves sqlLock(), also for keys that differ only in case', async () => {
    await bench.dataSource.query(
      `CREATE TABLE distributed_lock_lease (${TABLES.distributed_lock_lease.join()})`,
    );
    const open = () => createLocks({ strategy: sqlLock({ url: bench.server.url, createTable: false }) });
    const [one, other] = [await open(), await open()];
    const lease = await one.acquire('é:a');
    const attempt = (key: string) =>
      other
        .run(key, () => Promise.resolve('free'), { waitTime: 0, normalize: false })
        .catch((error: Error) => error.name);
    const answers = [
      await attempt('é:a'),
      await attempt('é:A'),
      await lease.release().then(() => attempt('é:a')),
    ];
    await Promise.all([one.close(), other.close()]);
    expect(answers).toEqual(['LockBusyError', 'free', 'free']);
  });
});
