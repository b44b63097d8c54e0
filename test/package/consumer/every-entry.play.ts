import 'reflect-metadata';
import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { join } from 'node:path';
import { Inject, Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { TerminusModule } from '@nestjs/terminus';
import { TypeOrmModule } from '@nestjs/typeorm';
import { Redis } from 'ioredis';
import {
  DistributedLock,
  LockModule,
  LockService,
  LockStrategyProvider,
  memoryLock,
} from 'nestjs-distributed-lock';
import { LockDashboardModule } from 'nestjs-distributed-lock/dashboard';
import { LockTableSchema, mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { openTelemetry } from 'nestjs-distributed-lock/opentelemetry';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { lockTableMigration, sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { LockHealthIndicator } from 'nestjs-distributed-lock/terminus';
import { describeLockStrategy, withoutLocks } from 'nestjs-distributed-lock/testing';
import {
  InstallDistributedLock1798156800000,
  typeormLock,
  typeormTransactions,
} from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';

const redisUrl = process.env.REDIS_URL ?? '';

@Injectable()
class Books {
  constructor(
    @Inject(DataSource) readonly database: DataSource,
    @Inject(LockHealthIndicator) readonly health: LockHealthIndicator,
  ) {}

  @DistributedLock('account:<id>', { transaction: true })
  async post(id: string): Promise<boolean> {
    const ask = async (): Promise<string> =>
      JSON.stringify(await this.database.query('SELECT txid_current()'));
    return id !== '' && (await ask()) === (await ask());
  }

  @DistributedLock('quorum:<id>', { strategy: 'quorum' })
  async count(id: string): Promise<string> {
    return id;
  }

  @DistributedLock('local:<id>', { strategy: 'local', whenBusy: 'skip' })
  async tidy(id: string): Promise<string | undefined> {
    return id;
  }
}

@Module({
  imports: [
    TerminusModule,
    LockDashboardModule.forRoot({ guards: 'none' }),
    TypeOrmModule.forRoot({
      type: 'postgres',
      url: process.env.POSTGRES_URL,
      migrations: [InstallDistributedLock1798156800000],
      migrationsRun: true,
      retryAttempts: 0,
    }),
    LockModule.forRootAsync({
      useFactory: () => ({
        strategy: redisLock({
          client: new Redis(redisUrl, { lazyConnect: true }),
          prefix: process.env.LOCK_PREFIX,
        }),
        strategies: {
          local: memoryLock(),
          rows: typeormLock(),
          sql: sqlLock({ url: process.env.POSTGRES_URL, resources: ['job'] }),
          quorum: quorumLock({ nodes: (process.env.QUORUM_URLS ?? '').split(',') }),
        },
        transactions: typeormTransactions(),
        defaults: { transaction: false },
        instrumentation: openTelemetry(),
      }),
    }),
  ],
  providers: [Books, LockHealthIndicator],
})
class BooksModule {}

/** An application that uses every entry of the package. */
export async function play(): Promise<void> {
  const application = await NestFactory.createApplicationContext(BooksModule, {
    logger: ['error', 'warn'],
    abortOnError: false,
  });
  try {
    const books = application.get(Books);
    assert.equal(await books.post('7'), true, 'a transaction is open inside the lock');
    assert.equal(await books.count('7'), '7');
    assert.equal(await books.tidy('7'), '7');
    const locks = application.get(LockService);
    const lease = await locks.acquire('account:8');
    assert.equal(await locks.tryAcquire('account:8'), null);
    await lease.release();
    const job = await locks.acquire('job:report');
    const { holders } = await locks.inspect('job:report');
    assert.match(holders[0]?.name ?? '', /^process \d+ on /, 'the lease table names the holder');
    await job.release();
    const health = await books.health.isHealthy('locks');
    assert.equal(health.locks.status, 'up', JSON.stringify(health));
    assert.deepEqual([...application.get(LockStrategyProvider).names].sort(), [
      'default',
      'local',
      'quorum',
      'rows',
      'sql',
    ]);
    for (const made of [
      mikroOrmTransactions(),
      sequelizeTransactions(),
      prismaTransactions('DB'),
      drizzleTransactions('DB'),
      lockTableMigration.up,
    ])
      assert.equal(typeof made, 'function');
    assert.equal(LockTableSchema.meta.tableName, 'distributed_lock');
    assert.equal(typeof describeLockStrategy, 'function');
    assert.equal(await withoutLocks(books).count('8'), '8');
    if (process.env.JEST_WORKER_ID === undefined) {
      hasOneCopyOfEachClass();
      // Its CommonJS package requires Nest, whose ES modules jest can't require without a flag.
      const { clsTransactions } = await import('nestjs-distributed-lock/cls');
      assert.equal(typeof clsTransactions(), 'function');
    }
  } finally {
    await application.close();
  }
}

/** `import` and `require` give the same classes, or `instanceof` would fail between them. */
function hasOneCopyOfEachClass(): void {
  const required = createRequire(join(process.cwd(), 'here.js'))('nestjs-distributed-lock') as object;
  assert.ok('LockModule' in required && required.LockModule === LockModule, 'import and require differ');
}
