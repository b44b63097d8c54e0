import { Logger, Module } from '@nestjs/common';
import type { TransactionalAdapter } from '@nestjs-cls/transactional';
import { Kysely, PostgresDialect, type IsolationLevel } from 'kysely';
import { Pool } from 'pg';

export interface Tables {
  stock: { id: number; quantity: number };
}

function connect() {
  const pool = new Pool({ connectionString: process.env['DATABASE_URL'] });
  // Without these two listeners, a connection that dies ends the process.
  pool.on('error', (error) => Logger.warn(error.message, 'Database')); // an idle one
  pool.on('connect', (client) => client.on('error', () => {})); // one in use
  return new Kysely<Tables>({ dialect: new PostgresDialect({ pool }) });
}

const database = { provide: 'KYSELY', useFactory: connect };

@Module({ providers: [database], exports: [database] })
export class DatabaseModule {}

export const adapter: TransactionalAdapter<
  Kysely<Tables>,
  Kysely<Tables>,
  { isolationLevel?: IsolationLevel }
> = {
  connectionToken: 'KYSELY',
  defaultTxOptions: { isolationLevel: 'read committed' },
  optionsFactory: (kysely) => ({
    getFallbackInstance: () => kysely,
    wrapWithTransaction: ({ isolationLevel = 'read committed' }, work, setTx) =>
      kysely
        .transaction()
        .setIsolationLevel(isolationLevel)
        .execute((tx) => {
          setTx(tx);
          return work();
        }),
  }),
};
