/** The application in which `describeDataLayer` runs its cases: the user's data layer, with locks in memory. */
import { Module, type INestApplicationContext } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import {
  ForwardingLease,
  LockStrategy,
  type LockRequest,
  type StrategyContext,
  type StrategyLease,
} from '../../contracts/lock-strategy.js';
import { LockService } from '../../core/service/lock.service.js';
import { LockModule } from '../../nest/module/lock.module.js';
import { LOCK_COLUMNS } from '../../sql/lock-table.js';
import { MemoryLockStrategy } from '../../stores/memory/memory-lock.strategy.js';
import type { DataLayerUnderTest } from './layer-under-test.js';
import { TransactionBench } from './transaction-bench.js';

/**
 * An in-memory strategy that claims to be shared between servers, so that the library writes and checks its fencing tokens in the database.
 * A test can choose the tokens, and release a lock by force.
 */
export class FencedMemory extends LockStrategy {
  readonly memory = new MemoryLockStrategy('default', [], 0);
  override readonly traits = { ...this.memory.traits, scope: 'shared', fencing: true } as const;
  /** The fencing token of the most recent lease. The next lease gets this value plus one. */
  token = 1_000;
  /** A hook that a test can set. It is awaited before each lock is released. */
  beforeRelease: (() => Promise<unknown>) | undefined;

  override async acquire(request: LockRequest): Promise<StrategyLease> {
    const lease = await this.memory.acquire(request);
    return new FencedLease(lease, (this.token += 1), () => this.beforeRelease?.());
  }

  override forceRelease(key: string): Promise<boolean> {
    return this.memory.forceRelease(key);
  }

  override close(): Promise<void> {
    return this.memory.close();
  }
}

class FencedLease extends ForwardingLease {
  constructor(
    lease: StrategyLease,
    private readonly own: number,
    private readonly beforeRelease: () => Promise<unknown> | undefined,
  ) {
    super(lease);
  }

  override get token(): number {
    return this.own;
  }

  override async release(): Promise<void> {
    await this.beforeRelease();
    await this.lease.release();
  }
}

/** Starts a Nest application with the data layer under test and in-memory locks, for the tests of `describeDataLayer`. */
export class LayerBench extends TransactionBench {
  private readonly strategy = new FencedMemory();
  private app: INestApplicationContext | undefined;
  private readonly nest: StrategyContext = {
    strategy: 'transactions',
    get: <T>(token: unknown): T =>
      (this.app as INestApplicationContext).get<T>(token as string, { strict: false }),
  };

  constructor(private readonly subject: DataLayerUnderTest) {
    super();
    this.strategy.beforeRelease = async () => this.beforeRelease?.();
  }

  get locks(): LockService {
    return this.nest.get<LockService>(LockService);
  }

  protected async start(): Promise<void> {
    const { imports = [], ...others } = await this.subject.module();
    const { transactions } = this.subject;
    const locks = LockModule.forRoot({
      strategy: () => this.strategy,
      transactions,
      // This default is explicit, because in an application with MikroORM, the library requires each lock to say whether it has a
      // transaction.
      defaults: { transaction: false },
      shutdownTimeout: 1_000,
    });

    @Module({ ...others, imports: [...imports, locks] })
    class ContractModule {}

    this.app = await NestFactory.createApplicationContext(ContractModule, {
      logger: false,
      abortOnError: false,
    });
    await this.query(`CREATE TABLE IF NOT EXISTS distributed_lock (${LOCK_COLUMNS})`);
  }

  async close(): Promise<void> {
    if (this.app === undefined) return;
    await this.query(`DROP TABLE IF EXISTS ${this.table}`).finally(() => this.app?.close());
  }

  async inApplicationTransaction(work: () => Promise<unknown>): Promise<unknown> {
    return this.subject.transaction?.(work, this.nest);
  }

  async query(sql: string): Promise<unknown> {
    return this.subject.query(sql, this.nest);
  }
}
