/** The fixture that the cases of `layer.cases.ts` work with, so that the same cases run on every ORM and strategy. */
import { randomUUID } from 'node:crypto';
import { currentLease } from '../../core/call/lease.js';
import type { LockRunOptions, LockService } from '../../core/service/lock.service.js';
import { outsideLocks } from '../../core/context/outside-locks.js';
import { rowsOf } from '../../sql/response-rows.js';
import { outcomeOf, eventually } from '../strategy-contract/assertions.js';

/** The timeout of a test case, in milliseconds. */
export const CASE_TIMEOUT_MS = 60_000;

export type CallOptions = Pick<LockRunOptions, 'transaction' | 'waitTime' | 'ttl' | 'holdAtMost'>;

/**
 * The fixture through which the test cases use an application with `transaction: true`, whatever its ORM and strategy. It has a test table
 * whose rows are just an id.
 */
export abstract class TransactionBench {
  /** The lock key of the running test case. Each case gets a new one. */
  key = '';
  isPostgres = false;
  /**
   * Whether each transaction writes a fencing token, which keeps a call from committing after it has lost its lock. False for
   * `typeormLock()`, which locks inside the database transaction, and so needs no such check.
   */
  isFenced = true;
  /** A hook that a test case can set. It is awaited before each lock is released. */
  beforeRelease: (() => Promise<unknown>) | undefined;
  readonly table = `lock_contract_${randomUUID().slice(0, 8)}`;
  private opening: Promise<void> | undefined;

  abstract get locks(): LockService;

  /** Sends a statement as the application's services do. */
  abstract query(sql: string): Promise<unknown>;

  abstract inApplicationTransaction(work: () => Promise<unknown>): Promise<unknown>;

  /** Starts the application. */
  protected abstract start(): Promise<void>;

  /** Gives the next case a new key and an empty table. */
  async prepare(): Promise<void> {
    await (this.opening ??= this.open());
    this.key = `contract:${randomUUID()}`;
    this.beforeRelease = undefined;
    await this.query(`DELETE FROM ${this.table}`);
  }

  private async open(): Promise<void> {
    await this.start();
    await this.query(`CREATE TABLE ${this.table} (id int NOT NULL PRIMARY KEY)`);
    const version = rowsOf(await this.query('SELECT version() AS version'));
    this.isPostgres = JSON.stringify(version).includes('PostgreSQL');
  }

  locked<T>(work: () => Promise<T> | T, key = this.key, options: CallOptions = {}): Promise<T> {
    return this.locks.run(key, () => work(), { transaction: true, waitTime: CASE_TIMEOUT_MS, ...options });
  }

  /** Releases the running call's lock by force, and resolves when the call has noticed the loss. */
  async loseLock(): Promise<void> {
    const lease = currentLease();
    await this.locks.forceRelease(this.key);
    await eventually('the holder learns of its loss', CASE_TIMEOUT_MS, () => lease?.isLost === true);
  }

  async isHeld(): Promise<boolean> {
    const other = outsideLocks(() => this.locked(() => true, this.key, { transaction: false, waitTime: 0 }));
    return (await outcomeOf(other)) === 'LOCK_BUSY';
  }

  /**
   * Raises the fencing token that is stored for the key, as if a later holder had already written. The next call's token is then too low.
   */
  overtake(): Promise<unknown> {
    return this.query(`UPDATE distributed_lock SET token = token * 2 WHERE name = '${this.key}'`);
  }

  write(id: number): Promise<unknown> {
    return this.query(`INSERT INTO ${this.table} (id) VALUES (${id})`);
  }

  /** The ids in the test table that the calling code sees, including the uncommitted rows of its own transaction. */
  async read(): Promise<readonly number[]> {
    return rowsOf(await this.query(`SELECT id FROM ${this.table} ORDER BY id`)).map(({ id }) => Number(id));
  }

  /** The ids in the test table that are committed. */
  stored(): Promise<readonly number[]> {
    return outsideLocks(() => this.read());
  }
}
