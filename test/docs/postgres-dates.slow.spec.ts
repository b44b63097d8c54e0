import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { Test } from '@nestjs/testing';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { CreateDateColumn, DataSource, Entity, PrimaryGeneratedColumn } from 'typeorm';
import { eventually } from '../support/eventually';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { openDataSource } from '../support/typeorm/lock-data-source';
import { ROOT, snippetsOf } from './page';

const page = readFileSync(join(ROOT, 'docs/rules.md'), 'utf8');
const [, shownDefault = ''] = /`default: \(\) => '(.+?)'`/.exec(page) ?? [];

@Entity()
class Booking {
  @PrimaryGeneratedColumn()
  id!: number;

  @CreateDateColumn({ type: 'timestamptz', default: () => shownDefault })
  createdAt!: Date;
}

describe('the pages about PostgreSQL with TypeORM', () => {
  const folder = mkdtempSync(join(tmpdir(), 'migrations-'));
  const closers: (() => Promise<void>)[] = [];
  let postgres: SharedServer;
  let database: DataSource;
  let migrated: readonly { name: string }[];

  beforeAll(async () => {
    const line = snippetsOf('docs/guides/lock-table.md').find(({ file }) => file === 'install-locks.ts');
    writeFileSync(join(folder, 'lock-table.ts'), line?.code ?? '');
    postgres = await sharedPostgres();
    database = await open();
    migrated = await database.runMigrations();
    await database.synchronize();
  });
  afterAll(async () => {
    for (const close of closers.reverse()) await close();
    await postgres.stop();
    rmSync(folder, { recursive: true });
  });

  it('show one line that a globbed folder runs as a migration', () => {
    expect(migrated).toMatchObject([{ name: 'InstallDistributedLock1798156800000' }]);
  });

  it('show a date from after the wait, where now() is from before', async () => {
    const other = await open();
    const [holder, waiter] = [await locksOf(database), await locksOf(other)];
    const lease = await holder.acquire('booking');
    const call = waiter.run(
      'booking',
      async () => ({ ...(await other.manager.save(new Booking())), now: await timeOf(other) }),
      { waitTime: '1m' },
    );
    await eventually('it waits in the database', async () => {
      const waiting = await database.query<unknown[]>(
        `SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory' AND xact_start < now() - interval '2 ms'`,
      );
      return waiting.length === 1;
    });
    const beforeRelease = await timeOf(database);
    await lease.release();
    const { now, createdAt } = await call;
    expect(now).toBeLessThan(beforeRelease);
    expect(createdAt.getTime()).toBeGreaterThanOrEqual(beforeRelease);
  });

  async function open(): Promise<DataSource> {
    const more = { entities: [Booking], migrations: [join(folder, '*.ts')] };
    const dataSource = await openDataSource(postgres.url, { more });
    closers.push(() => dataSource.destroy());
    return dataSource;
  }

  async function locksOf(dataSource: DataSource): Promise<LockService> {
    const testing = Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: typeormLock() })],
      providers: [{ provide: DataSource, useValue: dataSource }],
    });
    const app = await (await testing.compile()).init();
    closers.push(() => app.close());
    return app.get(LockService);
  }
});

async function timeOf(dataSource: DataSource): Promise<number> {
  const [{ now }] = await dataSource.query<[{ now: Date }]>('SELECT now()');
  return now.getTime();
}
