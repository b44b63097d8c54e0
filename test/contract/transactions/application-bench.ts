import type { LockService, LockStrategy } from 'nestjs-distributed-lock';
import type { EntityManager } from 'typeorm';
import {
  TransactionBench,
  type CallOptions,
} from '../../../libs/lock/src/testing/layer-contract/transaction-bench';
import { gate } from '../../../libs/lock/src/testing/strategy-contract/assertions';
import { startApplication, type Application, type Limits, type Setup } from '../../programs/applications';
import { StatementProxy } from '../../support/statement-proxy';
import type { LockBench } from '../../support/typeorm/lock-bench';

/** An application with a real store, whose statements pass a proxy. Beside the notes, it has the table `Stock` with one row. */
export class ApplicationBench extends TransactionBench {
  app!: Application;
  proxy!: StatementProxy;

  /** @param database - its data source reaches the server directly, and is in no application */
  constructor(
    readonly setup: Setup,
    readonly database: LockBench,
    private readonly redis: () => string,
  ) {
    super();
    this.isFenced = setup.strategy !== 'typeormLock';
  }

  get locks(): LockService {
    return this.app.locks;
  }

  get stock(): string {
    return this.database.dataSource.driver.escape('Stock');
  }

  /** A call of `typeormLock()` can't be without a transaction. */
  override locked<T>(work: () => Promise<T> | T, key?: string, options: CallOptions = {}): Promise<T> {
    return super.locked(work, key, this.isFenced ? options : { ...options, transaction: true });
  }

  query(sql: string): Promise<unknown> {
    return this.app.query(sql);
  }

  inApplicationTransaction(work: () => Promise<unknown>): Promise<unknown> {
    return this.app.transaction(() => work());
  }

  /** Sends a statement past the application. */
  direct<Row>(sql: string): Promise<Row[]> {
    return this.database.dataSource.query(sql);
  }

  override async prepare(): Promise<void> {
    const isFirst = this.app === undefined;
    await super.prepare();
    if (isFirst) await this.direct(this.createAdd());
    await this.direct(`UPDATE ${this.stock} SET quantity = 0`);
  }

  private createAdd(): string {
    const [head, insert] = [
      `CREATE FUNCTION ${this.table}_add(n int) RETURNS int`,
      `INSERT INTO ${this.table}`,
    ];
    return this.isPostgres
      ? `${head} AS '${insert} VALUES (n) RETURNING id' LANGUAGE sql`
      : `${head} MODIFIES SQL DATA BEGIN ${insert} VALUES (n); RETURN n; END`;
  }

  protected async start(): Promise<void> {
    this.proxy = await StatementProxy.open(this.database.server.url);
    const servers = { database: this.proxy.url, redis: this.redis() };
    this.app = await startApplication(this.setup, servers, undefined, (strategy) => this.watch(strategy));
  }

  /** A second application, which reaches the server directly. */
  startOther(limits: Limits): Promise<Application> {
    return startApplication(this.setup, { database: this.database.server.url, redis: this.redis() }, limits);
  }

  private watch(strategy: LockStrategy): void {
    const acquire = strategy.acquire.bind(strategy);
    strategy.acquire = async (request) => {
      const lease = await acquire(request);
      const { beforeRelease } = this;
      const release = lease.release.bind(lease);
      if (beforeRelease !== undefined) lease.release = () => beforeRelease().then(release);
      return lease;
    };
  }

  async close(): Promise<void> {
    await this.app?.close();
    await this.proxy?.close();
  }
}

/** The words in which the cases are written. */
export function stepsOf(bench: ApplicationBench) {
  const counter = async (manager?: EntityManager) =>
    Number((await bench.app.rows(`SELECT quantity FROM ${bench.stock}`, manager))[0]?.['quantity']);
  return {
    counter,
    bump: async (manager?: EntityManager) =>
      bench.app.query(`UPDATE ${bench.stock} SET quantity = ${(await counter(manager)) + 1}`, manager),
    note: (id: number) => bench.write(id),
    notes: () => bench.read(),
    locked: <T>(work: () => Promise<T> | T, name = 'stock', options: CallOptions = {}) =>
      bench.locked(work, name === 'stock' ? bench.key : `${bench.key}:${name}`, options),
  };
}

export const times = <T>(length: number, work: (index: number) => Promise<T>) =>
  Promise.all(Array.from({ length }, (_, index) => work(index)));

export const fails = () => Promise.reject(new Error('no'));

/** Starts work in the running context, which waits for the returned function. That resolves to its error. */
export function later(work: () => Promise<unknown>): () => Promise<string> {
  const started = gate();
  const ending = started.passed.then(work).then(() => 'fine', String);
  return () => (started.open(), ending);
}
