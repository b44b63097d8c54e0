import { LockTransactions, type TransactionRequest } from '../../contracts/lock-transactions.js';
import { isTableError } from '../../contracts/internal/table-errors.js';

/**
 * Wraps the `transactions` option of `LockModule.forRoot`, and calls its factory at first use. The providers that it needs may not exist
 * earlier.
 */
export class LazyTransactions extends LockTransactions {
  private built: LockTransactions | undefined;
  /** The names of the data sources in which the last check didn't find the lock table. */
  private readonly withoutTable = new Set<string | undefined>();

  constructor(private readonly factory: () => LockTransactions) {
    super();
  }

  build(): LockTransactions {
    this.built ??= this.factory();
    return this.built;
  }

  override wrapClients(used?: Iterable<string | undefined>): void {
    this.build()?.wrapClients?.(used);
  }

  override async connect(dataSource?: string): Promise<void> {
    try {
      await this.build().connect?.(dataSource);
      this.withoutTable.delete(dataSource);
    } catch (error) {
      if (isTableError(error)) this.withoutTable.add(dataSource);
      throw error;
    }
  }

  override run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    if (this.withoutTable.has(request.dataSource)) return this.runBeforeTable(request, work);
    return this.build().run(request, work);
  }

  /**
   * Runs a call while the lock table is missing, typically from `onModuleInit`, where a migration may or may not have run yet. If the
   * transaction can't begin, the table is checked again, so that the call fails with the check's error, which names the fix.
   */
  private async runBeforeTable<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    const call = { hasBegun: false };
    try {
      return await this.build().run(request, () => {
        call.hasBegun = true;
        return work();
      });
    } catch (error) {
      if (!call.hasBegun) await this.connect(request.dataSource);
      throw error;
    }
  }

  /**
   * Returns warnings about missing data sources. These are no errors, because the application works until a call needs the data source.
   *
   * @param used - the data sources of locked methods
   * @param others - all names that calls of `LockService` can give
   */
  warnings(used: ReadonlySet<string | undefined>, others: readonly string[]): readonly string[] {
    const whyMissing = (name?: string): string | undefined => this.build()?.whyMissing?.(name);
    const hasNone = (): boolean => [undefined, ...others].every((name) => whyMissing(name) !== undefined);
    return [...(used.size === 0 && hasNone() ? [undefined] : used)]
      .flatMap((name) => whyMissing(name) ?? [])
      .map((reason) => `${reason} Until then, calls with a transaction there fail.`);
  }

  override isOnMysql(): boolean {
    return this.built?.isOnMysql?.() === true;
  }

  override placeInPool(dataSource?: string): object | undefined {
    return this.built?.placeInPool?.(dataSource);
  }

  override async close(): Promise<void> {
    await this.built?.close?.();
  }

  /**
   * Whether a transaction is open. This doesn't call the `transactions` factory, because no transaction can have begun before its first
   * call.
   */
  override isActive(dataSource?: string): boolean {
    return this.built?.isActive(dataSource) ?? false;
  }
}
