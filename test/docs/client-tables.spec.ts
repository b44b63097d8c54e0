/** The models that the pages of Prisma and Drizzle show for the library's tables. */
import { getTableConfig, type PgTable } from 'drizzle-orm/pg-core';
import { createLocks } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { LOCK_COLUMNS } from '../../libs/lock/src/sql/lock-table';
import { PostgresJobTable } from '../../libs/lock/src/sql/postgres/postgres-job-table';
import { PostgresLeaseTable } from '../../libs/lock/src/sql/postgres/postgres-lease-table';
import { describeOnDatabases } from '../support/typeorm/lock-bench';
import { blocksOf, loaderOf } from './page';

const REFERENCE = 'docs/reference/prisma-drizzle.md';

/** Without the collation, which neither ORM can declare. */
const columnsIn = (create: string) =>
  (/\(\n {2}(.*?)\n\)/s.exec(create)?.[1] ?? '').replaceAll(' COLLATE "C"', '').split(/,\s+/);

const TABLES = {
  distributed_lock: LOCK_COLUMNS.split(/,\s+/),
  distributed_lock_lease: columnsIn(new PostgresLeaseTable().create()),
  distributed_lock_job: columnsIn(new PostgresJobTable().create()),
};

const column = (name: string, type: string, isRequired: boolean, isKey: boolean, value?: string) =>
  [
    name,
    type,
    isRequired && 'NOT NULL',
    isKey && 'PRIMARY KEY',
    value && `DEFAULT ${value.replaceAll('"', "'")}`,
  ]
    .filter(Boolean)
    .join(' ');

it('shows all tables for Drizzle', () => {
  const page = loaderOf(['docs/orms/drizzle.md', REFERENCE]);
  const shown = Object.values({ ...page('./lock-table.schema'), ...page('./sql-lock.schema') }).map(
    (table) => {
      const { name, columns } = getTableConfig(table as PgTable);
      return [
        name,
        columns.map((each) =>
          column(each.name, each.getSQLType(), each.notNull, each.primary, JSON.stringify(each.default)),
        ),
      ];
    },
  );
  expect(Object.fromEntries(shown)).toEqual(TABLES);
});

it('shows all tables for Prisma', () => {
  const shown = [
    ...['docs/orms/prisma.md', REFERENCE]
      .flatMap((page) => blocksOf(page, 'prisma'))
      .join('')
      .matchAll(/\{(.*?)@@map\("(\w+)"\)/gs),
  ].map(([, fields, table]) => [
    table,
    [...fields.matchAll(/^ {2}(\w+) +(\S+)(.*)/gm)].map(([, name, type, rest]) =>
      column(
        name,
        (/@db\.(\S+)/.exec(rest)?.[1] ?? type).toLowerCase(),
        !type.endsWith('?'),
        rest.includes('@id'),
        /@default\((.*?)\)/.exec(rest)?.[1],
      ),
    ),
  ]);
  expect(Object.fromEntries(shown)).toEqual(TABLES);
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
      other.run(key, () => Promise.resolve('free'), { waitTime: 0 }).catch((error: Error) => error.name);
    const answers = [
      await attempt('é:a'),
      await attempt('é:A'),
      await lease.release().then(() => attempt('é:a')),
    ];
    await Promise.all([one.close(), other.close()]);
    expect(answers).toEqual(['LockBusyError', 'free', 'free']);
  });
});
