import {
  Controller,
  Get,
  UseInterceptors,
  type INestApplication,
  type NestInterceptor,
} from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { currentLease, DistributedLockInterceptor, LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { loaderOf } from './page';
import { addedToReadme, README } from './readme-module';

const PAGE = 'docs/guides/interceptor.md';

describe('the page about the interceptor', () => {
  let redis: RedisServer;
  let postgres: SharedServer;
  let app: INestApplication;

  beforeAll(async () => {
    [redis, postgres] = await Promise.all([startRedis(), sharedPostgres()]);
    const locks = {
      strategy: redisLock({ url: redis.url }),
      transactions: typeormTransactions(),
    };
    const metadata = addedToReadme(PAGE, loaderOf([PAGE, README]), postgres.url, locks);
    app = await NestFactory.create({ module: class {}, ...metadata }, { abortOnError: false });
    await app.listen(0, '127.0.0.1');
  });
  afterAll(async () => {
    await app.close();
    await Promise.all([redis.stop(), postgres.stop()]);
  });

  it('counts every parallel request, however it spells the id', async () => {
    const url = await app.getUrl();
    await app.get(DataSource).query('INSERT INTO stock VALUES (1, 0)');
    const ids = Array.from({ length: 20 }, (_, place) => '1'.padStart(1 + (place % 4), '0'));
    const answers = await Promise.all(ids.map((id) => fetch(`${url}/restock/${id}`, { method: 'POST' })));
    expect(answers.map(({ status }) => status)).toEqual(ids.map(() => 201));
    expect(await app.get(DataSource).query('SELECT * FROM stock')).toEqual([{ id: 1, quantity: 20 }]);
  });

  it('keeps another interceptor outside the lock with of() on the top line', async () => {
    const keys: unknown[] = [];
    const other: NestInterceptor = {
      intercept: (_, next) => (keys.push(currentLease()?.key), next.handle()),
    };
    @Controller()
    class Lines {
      @Get('top')
      @UseInterceptors(DistributedLockInterceptor.of('top'))
      @UseInterceptors(other)
      async top(): Promise<void> {}
    }
    const imports = [LockModule.forRoot({ strategy: redisLock({ url: redis.url }) })];
    const own = await NestFactory.create(
      { module: class {}, imports, controllers: [Lines] },
      { abortOnError: false },
    );
    await own.listen(0, '127.0.0.1');
    await fetch(`${await own.getUrl()}/top`);
    await own.close();
    expect(keys).toEqual([undefined]);
  });
});
