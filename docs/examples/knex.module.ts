import { Module } from '@nestjs/common';
import type { TransactionalAdapter } from '@nestjs-cls/transactional';
import knexOf, { type Knex } from 'knex';

const database = {
  provide: 'KNEX',
  useFactory: () => knexOf({ client: 'pg', connection: process.env['DATABASE_URL'] }),
};

@Module({ providers: [database], exports: [database] })
export class DatabaseModule {}

export const adapter: TransactionalAdapter<Knex, Knex, Knex.TransactionConfig> = {
  connectionToken: 'KNEX',
  optionsFactory: (knex) => ({
    getFallbackInstance: () => knex,
    wrapWithTransaction: (options, work, setTx) =>
      knex.transaction((tx) => {
        setTx(tx);
        return work();
      }, options),
    wrapWithNestedTransaction: (options, work, setTx, outer) =>
      outer.transaction((tx) => {
        setTx(tx);
        return work();
      }, options),
  }),
};
