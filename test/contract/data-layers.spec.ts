import { Module } from '@nestjs/common';
import { ClsPluginTransactional, TransactionHost } from '@nestjs-cls/transactional';
import { ClsModule } from 'nestjs-cls';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { describeDataLayer } from 'nestjs-distributed-lock/testing';
import { RAW_QUERIES } from '../programs/applications';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { ORM_NAMES, ORMS, type Orm } from '../support/orms/orms';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

const closing = (close: () => Promise<unknown>) => ({
  provide: 'CLOSING',
  useValue: { onApplicationShutdown: close },
});

describeOnDatabases('data layers', (bench) => {
  for (const name of ORM_NAMES) {
    let orm: Orm;
    describeDataLayer({
      name,
      module: async () => {
        orm = await ORMS[name](bench.server.url);
        return { providers: [orm.provider, closing(() => orm.close())] };
      },
      transactions: { MikroORM: mikroOrmTransactions, Sequelize: sequelizeTransactions }[name](),
      query: (sql) => orm.query(sql),
      transaction: (work) => orm.transaction(work),
      isRouted: true,
    });
  }

  for (const name of ['Prisma', 'Drizzle', 'Knex', 'Kysely'] as const) {
    describeDataLayer({
      name,
      module: () => {
        const layer = DATA_LAYERS[name](bench.server.url);
        @Module({ providers: [{ provide: 'CLIENT', useValue: layer.client }], exports: ['CLIENT'] })
        class ClientModule {}
        const plugins = [new ClsPluginTransactional({ imports: [ClientModule], adapter: layer.adapter })];
        return { imports: [ClsModule.forRoot({ plugins })], providers: [closing(() => layer.close())] };
      },
      transactions: clsTransactions(),
      query: (sql, nest) => RAW_QUERIES[name](nest.get<TransactionHost>(TransactionHost).tx, sql),
      transaction: (work, nest) => nest.get<TransactionHost>(TransactionHost).withTransaction(work),
      isRouted: true,
    });
  }
});
