import type { INestApplicationContext } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { LockEvents, LockModule } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { Client } from 'pg';
import { eventually } from '../support/eventually';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { metadataOf } from './additions';
import { loaderOf } from './page';

describe('the page about jobs', () => {
  let postgres: SharedServer;
  let apps: INestApplicationContext[] = [];
  const load = loaderOf(['docs/guides/jobs.md', 'docs/guides/queues.md']);
  const before = process.env.DATABASE_URL;

  beforeAll(async () => {
    postgres = await sharedPostgres();
    process.env.DATABASE_URL = postgres.url;
  });
  afterEach(() => Promise.all(apps.splice(0).map((app) => app.close())));
  afterAll(async () => {
    if (before === undefined) delete process.env.DATABASE_URL;
    else process.env.DATABASE_URL = before;
    await postgres.stop();
  });

  it('shows a job that runs at most once per second on two servers', async () => {
    const start = () => {
      const locks = LockModule.forRoot({ strategy: sqlLock({ url: postgres.url }) });
      return serverOf({
        module: class {},
        imports: [locks, ...metadataOf('docs/guides/jobs.md', load).imports],
      });
    };
    const startedAt = Date.now();
    apps = await Promise.all([start(), start()]);
    let [runs, skipped] = [0, 0];
    for (const app of apps) {
      app.get(LockEvents).on('acquired', () => (runs += 1));
      app.get(LockEvents).on('skipped', () => (skipped += 1));
    }
    await eventually('three runs, and three skipped ticks', () => runs >= 3 && skipped >= 3);
    expect(runs).toBeLessThanOrEqual(Math.ceil((Date.now() - startedAt) / 1_000));
  });

  it('shows migrations that ten servers run one after another, outside a transaction', async () => {
    const { migrate } = load('./migrate') as { migrate: (dataSource: object) => Promise<void> };
    const client = new Client(postgres.url);
    await client.connect();
    let [running, most] = [0, 0];
    const runMigrations = async (): Promise<void> => {
      most = Math.max(most, (running += 1));
      await client.query('CREATE TABLE IF NOT EXISTS item (id int)');
      await client.query('CREATE INDEX CONCURRENTLY ON item (id)');
      running -= 1;
    };
    try {
      await Promise.all(Array.from({ length: 10 }, () => migrate({ runMigrations })));
      expect(most).toBe(1);
      expect((await client.query("SELECT FROM pg_indexes WHERE tablename = 'item'")).rowCount).toBe(10);
    } finally {
      await client.end();
    }
  });
});

function serverOf(module: Parameters<typeof NestFactory.createApplicationContext>[0]) {
  return NestFactory.createApplicationContext(module, { logger: false, abortOnError: false });
}
