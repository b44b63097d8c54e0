import type { Type } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import { knex } from 'knex';
import { createLocks, LockModule, memoryLock, outsideLocks } from 'nestjs-distributed-lock';
import { InstallDistributedLock1798156800000, typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { sharedPostgres } from '../support/servers/shared-server';
import { loaderOf } from './page';

it('sends a lazy query only as rule 3 shows, and logs its error', async () => {
  const { inBackground } = loaderOf('docs/five-rules.md')('./in-background') as {
    inBackground: (query: unknown, log: (error: unknown) => void) => void;
  };
  const server = await sharedPostgres();
  const db = knex({ client: 'pg', connection: server.url, pool: { min: 0, max: 1 } });
  const errors: unknown[] = [];
  try {
    await using locks = await createLocks({ strategy: memoryLock() });
    await db.raw('CREATE TABLE audit (id int)');
    await locks.run('order:1', () => {
      void outsideLocks(() => db('audit').insert({ id: 1 }));
      for (const table of ['audit', 'missing'])
        inBackground(db(table).insert({ id: 2 }), (error) => errors.push(error));
    });
    await eventually('the last query has failed', () => errors.length > 0);
    expect(await db('audit')).toEqual([{ id: 2 }]);
  } finally {
    await db.destroy();
    await server.stop();
  }
});

it('pays an invoice once under parallel calls, as rule 5 shows', async () => {
  const { InvoicePayments } = loaderOf('docs/five-rules.md')('./invoice-payments') as {
    InvoicePayments: Type<{ pay(id: number): Promise<void> }>;
  };
  const server = await sharedPostgres();
  const app = await Test.createTestingModule({
    imports: [
      TypeOrmModule.forRoot({
        type: 'postgres',
        url: server.url,
        migrations: [InstallDistributedLock1798156800000],
        migrationsRun: true,
      }),
      LockModule.forRoot({ strategy: typeormLock(), defaults: { waitTime: '1m' } }),
    ],
    providers: [InvoicePayments],
  }).compile();
  try {
    await app.init();
    const db = app.get(DataSource);
    await db.query('CREATE TABLE invoice AS SELECT 1 AS id, false AS paid');
    await db.query('CREATE TABLE payment (invoice_id int)');
    await Promise.all(Array.from({ length: 8 }, () => app.get(InvoicePayments).pay(1)));
    expect(await db.query('SELECT invoice_id FROM payment')).toEqual([{ invoice_id: 1 }]);
    expect(await db.query('SELECT paid FROM invoice')).toEqual([{ paid: true }]);
  } finally {
    await app.close();
    await server.stop();
  }
});
