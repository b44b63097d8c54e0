import { randomUUID } from 'node:crypto';
import { Module, type INestApplicationContext } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import {
  LeaseAround,
  LockStrategy,
  type LockRequest,
  type StrategyContext,
  type StrategyLease,
} from '../../contracts/lock-strategy.js';
import { LockService } from '../../core/calls/lock.service.js';
import { outsideLocks } from '../../core/tree/ways-out.js';
import { LockModule } from '../../nest/module/lock.module.js';
import { LOCK_COLUMNS } from '../../sql/lock-table.js';
import { rowsOf } from '../../sql/rows.js';
import { MemoryLockStrategy } from '../../stores/memory/memory-lock.strategy.js';
import type { DataLayerUnderTest } from './layer-under-test.js';

/** Locks in memory that count as shared, so that they are fenced. A case can choose their tokens, and take them away. */
export class FencedMemory extends LockStrategy {
  readonly memory = new MemoryLockStrategy('default', [], 0);
  override readonly traits = { ...this.memory.traits, scope: 'shared', fencing: true } as const;
  /** The token of the last lease. */
  token = 1_000;
  /** Awaited before each release. */
  beforeRelease: (() => Promise<unknown>) | undefined;

  override async acquire(request: LockRequest): Promise<StrategyLease> {
    const lease = await this.memory.acquire(request);
    return new FencedLease(lease, (this.token += 1), () => this.beforeRelease?.());
  }

  override close(): Promise<void> {
    return this.memory.close();
  }
}

class FencedLease extends LeaseAround {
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

/** One application with the layer, and a table of numbered notes. */
export class LayerBench {
  readonly strategy = new FencedMemory();
  /** The key of the running case. */
  key = '';
  isPostgres = false;
  readonly table = `lock_contract_${randomUUID().slice(0, 8)}`;
  private opening: Promise<void> | undefined;
  private app: INestApplicationContext | undefined;
  private readonly nest: StrategyContext = {
    strategy: 'transactions',
    get: <T>(token: unknown): T =>
      (this.app as INestApplicationContext).get<T>(token as string, { strict: false }),
  };

  constructor(private readonly subject: DataLayerUnderTest) {}

  /** Gives the next case a new key and an empty table. */
  async prepare(): Promise<void> {
    await (this.opening ??= this.open());
    this.key = `contract:${randomUUID()}`;
    this.strategy.beforeRelease = undefined;
    await this.query(`DELETE FROM ${this.table}`);
  }

  private async open(): Promise<void> {
    const { imports = [], ...others } = await this.subject.module();
    const { transactions } = this.subject;
    const locks = LockModule.forRoot({ strategy: () => this.strategy, transactions, shutdownTimeout: 1_000 });

    @Module({ ...others, imports: [...imports, locks] })
    class ContractModule {}

    this.app = await NestFactory.createApplicationContext(ContractModule, {
      logger: false,
      abortOnError: false,
    });
    await this.query(`CREATE TABLE IF NOT EXISTS distributed_lock (${LOCK_COLUMNS})`);
    await this.query(`CREATE TABLE ${this.table} (id int NOT NULL PRIMARY KEY)`);
    this.isPostgres = JSON.stringify(rowsOf(await this.query('SELECT version() AS version'))).includes(
      'PostgreSQL',
    );
  }

  async close(): Promise<void> {
    if (this.app === undefined) return;
    await this.query(`DROP TABLE IF EXISTS ${this.table}`).finally(() => this.app?.close());
  }

  locked<T>(work: () => Promise<T> | T, key = this.key, transaction = true): Promise<T> {
    return this.nest.get<LockService>(LockService).run(key, () => work(), { transaction, waitTime: 60_000 });
  }

  async inOwnTransaction(work: () => Promise<unknown>): Promise<unknown> {
    return this.subject.transaction?.(work, this.nest);
  }

  async query(sql: string): Promise<unknown> {
    return this.subject.query(sql, this.nest);
  }

  write(id: number): Promise<unknown> {
    return this.query(`INSERT INTO ${this.table} (id) VALUES (${id})`);
  }

  /** The notes that the running code sees. */
  async read(): Promise<readonly number[]> {
    return rowsOf(await this.query(`SELECT id FROM ${this.table} ORDER BY id`)).map(({ id }) => Number(id));
  }

  /** The notes that are committed. */
  stored(): Promise<readonly number[]> {
    return outsideLocks(() => this.read());
  }
}
