import type { DataSource } from 'typeorm';
import { assertIntegration } from '../../../contracts/integrations.js';
import type { StrategyContext } from '../../../contracts/lock-strategy.js';
import { LockTransactions, type TransactionRequest } from '../../../contracts/lock-transactions.js';
import { joinFenced } from '../../../transactions/fence-writer.js';
import { levelAround } from '../../../transactions/state/transaction.js';
import { findDataSource } from '../session/lock-database.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import { joinedRunnerFactory } from '../joining/joined-runner.js';
import { patchAroundLateWrappers, patchForJoining } from '../patches/patches.js';
import { isDataSource, type Source } from '../internals/private-members.js';

/**
 * The transactions of `typeormLock()` without its lock, for tests with `replaceLocks`. TypeORM begins and ends these transactions, so they
 * need no lock table and no procedures. Every query of the locked method still runs in the method's transaction.
 */
export class LocklessTransactions extends LockTransactions {
  constructor(
    private readonly nest: StrategyContext,
    private readonly name: string | undefined,
  ) {
    super();
  }

  /** Returns the data source. Undefined if the data source is missing, a mock or not initialised, or if its patches are switched off. */
  override typeormSourceOf(): DataSource | undefined {
    try {
      assertIntegration(this.nest, 'typeorm', 'typeormLock()');
      const source = findDataSource(this.nest, this.name);
      return source.isInitialized && isDataSource(source) ? source : undefined;
    } catch {
      return undefined;
    }
  }

  override isActive(): boolean {
    return levelAround(this.record)?.transaction.isOpen === true;
  }

  override run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    const { record } = this;
    const join = (): Promise<T> | undefined => {
      const around = levelAround(record)?.transaction;
      const steps = { fence: () => Promise.resolve(), work, afresh: () => this.run(request, work) };
      return around && joinFenced(around, request, steps);
    };
    return (
      join() ??
      findDataSource(this.nest, this.name).transaction('READ COMMITTED', async () => {
        const result = await (join() ?? work());
        request.signal.throwIfAborted();
        return result;
      })
    );
  }

  private get record(): DataSourceRecord {
    const record = patchForJoining(findDataSource(this.nest, this.name) as unknown as Source);
    record.createJoinedRunner ??= joinedRunnerFactory(record);
    patchAroundLateWrappers(record.dataSource);
    return record;
  }
}
