import { randomUUID } from 'node:crypto';
import { Injectable } from '@nestjs/common';
import { OnEvent } from '@nestjs/event-emitter';
import { Test, type TestingModule } from '@nestjs/testing';
import { currentLease, DistributedLock, LockLostError, LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager, type QueryRunner } from 'typeorm';
import { eventually } from '../../support/eventually';
import { sharedRedis, type SharedServer } from '../../support/servers/shared-server';
import { describeWithTwin, type LockBench } from '../../support/typeorm/lock-bench';
import { openDataSource } from '../../support/typeorm/lock-data-source';
import { Order } from '../../support/typeorm/stock.entity';

export type Work = () => Promise<unknown>;

export const MANAGER = Symbol('manager');

/** All but `plain` are transactional, by the strategy or the defaults of the module. */
@Injectable()
export class Methods {
  @DistributedLock('<key>')
  async call(key: string, _context: unknown, work: Work): Promise<unknown> {
    return work();
  }

  @DistributedLock('<key>', { strategy: 'redis', transaction: false })
  async plain(key: string, _context: unknown, work: Work): Promise<unknown> {
    return work();
  }

  @DistributedLock('<key>', { holdAtMost: 200 })
  async brief(key: string, _context: unknown, work: Work): Promise<unknown> {
    return work();
  }

  @OnEvent('sold')
  @DistributedLock('<key>')
  async handle(key: string, _context: unknown, work: Work): Promise<unknown> {
    return work();
  }

  @DistributedLock('<key>', { batch: 2 })
  async batch(key: string, _context: unknown, works: Work[]): Promise<unknown[]> {
    return Promise.all(works.map((work) => work()));
  }
}

/** An application whose code drives query runners. Its rows are orders, named by their buyers. */
export class RunnerBench {
  source!: DataSource;
  methods!: Methods;
  key = '';
  private module!: TestingModule;

  constructor(private readonly database: LockBench) {}

  async open(strategy: string, redisUrl: string): Promise<void> {
    const redis = redisLock({ url: redisUrl, prefix: `${randomUUID()}:` });
    const settings =
      strategy === 'typeormLock'
        ? { strategy: typeormLock() }
        : { strategy: redis, transactions: typeormTransactions(), defaults: { transaction: true } };
    this.source = await openDataSource(this.database.server.url);
    this.module = await Test.createTestingModule({
      imports: [LockModule.forRoot({ ...settings, strategies: { redis } })],
      providers: [Methods, { provide: DataSource, useValue: this.source }],
    }).compile();
    await this.module.init();
    this.methods = this.module.get(Methods);
  }

  async close(): Promise<void> {
    await this.module.close();
    await this.source.destroy();
  }

  async clear(): Promise<void> {
    this.key = randomUUID();
    this.source.subscribers.length = 0;
    await this.database.dataSource.createQueryBuilder().delete().from(Order).execute();
  }

  call(work: Work, context?: unknown): Promise<unknown> {
    return this.methods.call(this.key, context, work);
  }

  /** A transaction gets the `ttl` of its first lock. So another lock comes first, or a busy machine could end it before the work. */
  async callBriefly(work: Work, runner: QueryRunner): Promise<unknown> {
    await this.call(() => Promise.resolve(), runner);
    return this.methods.brief(randomUUID(), runner, work);
  }

  /** Fails the transaction around it, by a nested call whose `holdAtMost` ends. */
  async loseLock(runner?: QueryRunner): Promise<void> {
    await expect(this.methods.brief(randomUUID(), runner, untilLost)).rejects.toThrow(LockLostError);
  }

  write(buyer: string, manager: EntityManager = this.source.manager): Promise<unknown> {
    return manager.insert(Order, { buyer });
  }

  /** The rows that other connections can read. */
  async stored(): Promise<readonly string[]> {
    return (await this.database.dataSource.manager.find(Order)).map(({ buyer }) => buyer).sort();
  }

  /** Begins or nests a transaction, and releases the runner once it is no longer active. */
  async transaction(
    work: (runner: QueryRunner) => Promise<unknown>,
    runner = this.source.createQueryRunner(),
  ): Promise<void> {
    await runner.startTransaction();
    try {
      await work(runner);
      await runner.commitTransaction();
    } catch (error) {
      await runner.rollbackTransaction();
      throw error;
    } finally {
      if (!runner.isTransactionActive) await runner.release();
    }
  }

  /** The number of connections that are out of the pool. */
  get connectionsInUse(): number {
    const { master, pool } = this.source.driver as unknown as {
      readonly master?: Readonly<Record<'totalCount' | 'idleCount', number>>;
      readonly pool: Readonly<Record<'_allConnections' | '_freeConnections', { readonly length: number }>>;
    };
    return master === undefined
      ? pool._allConnections.length - pool._freeConnections.length
      : master.totalCount - master.idleCount;
  }
}

export async function untilLost(): Promise<void> {
  const lease = currentLease();
  await eventually('the lock is lost', () => lease?.signal.aborted === true);
}

/** Runs tests on each database, with `typeormLock()` and with `transaction: true`. No test may leave a connection out of the pool. */
export function describeRunners(
  title: string,
  tests: (bench: RunnerBench, isPostgres: boolean) => void,
): void {
  let redis: SharedServer;
  beforeAll(async () => (redis = await sharedRedis()));
  afterAll(() => redis.stop());

  describeWithTwin('MySQL', title, (database, isPostgres) => {
    describe.each(['typeormLock', 'redisLock'])('with %s', (strategy) => {
      const bench = new RunnerBench(database);
      beforeEach(async () => {
        await bench.open(strategy, redis.url);
        await bench.clear();
      });
      afterEach(() =>
        eventually('all connections are back', () => bench.connectionsInUse === 0, 10_000).finally(() =>
          bench.close(),
        ),
      );
      tests(bench, isPostgres);
    });
  });
}
