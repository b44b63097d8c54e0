import 'reflect-metadata';
import assert from 'node:assert/strict';
import { NestFactory } from '@nestjs/core';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule, type LockModuleOptions, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, EntitySchema } from 'typeorm';

const Stock = new EntitySchema<{ id: number; sold: number }>({
  name: 'stock',
  columns: { id: { type: 'int', primary: true }, sold: { type: 'int' } },
});

const SALES = 5;

/** TypeORM 0.3 takes the package `mysql`, although `mysql2` is installed too. */
export async function play(): Promise<void> {
  const redis = () => redisLock({ url: process.env.REDIS_URL, prefix: process.env.LOCK_PREFIX });
  for (const setUp of [
    () => ({ strategy: redis(), transactions: typeormTransactions() }),
    () => ({ strategy: typeormLock({ resources: { stock: Stock } }) }),
  ]) {
    await assert.rejects(sell(setUp(), true), /give TypeORM connectorPackage: 'mysql2'/);
    assert.equal(await sell(setUp(), true, { connectorPackage: 'mysql2' }), SALES);
  }
  assert.equal(await sell({ strategy: redis() }, false), SALES);
}

async function sell(options: LockModuleOptions, transaction: boolean, driver: object = {}): Promise<number> {
  const url = process.env.MARIADB_URL;
  const orm = TypeOrmModule.forRoot({
    type: 'mariadb',
    url,
    entities: [Stock],
    synchronize: true,
    retryAttempts: 0,
    ...driver,
  });
  const app = await NestFactory.createApplicationContext(
    { module: class {}, imports: [orm, LockModule.forRoot(options)] },
    { logger: false, abortOnError: false },
  );
  const stocks = app.get(DataSource).getRepository(Stock);
  const sold = async () => (await stocks.findOneByOrFail({ id: 1 })).sold;
  const sale = async () => stocks.update(1, { sold: (await sold()) + 1 });
  try {
    await stocks.save({ id: 1, sold: 0 });
    const locks = app.get(LockService);
    await Promise.all(
      Array.from({ length: SALES }, () => locks.run('stock:1', sale, { transaction, waitTime: '1m' })),
    );
    return await sold();
  } finally {
    await app.close();
  }
}
