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
   * Runs a transaction on a data source in which the last check didn't find the library's lock table. This typically happens in
   * `onModuleInit`, where a migration may have created the table since. If the transaction can't begin, the check is repeated, so that the
   * call fails with an error that names the fix.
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
   * Returns startup warnings about data sources that transactions would need, but that don't exist. The startup doesn't fail, because the
   * application works until a call needs such a data source.
   *
   * @param used - the names of the data sources that locked methods use. Undefined stands for the default data source.
   * @param others - the names of all data sources that a call of `LockService` could use
   */
  warnings(used: ReadonlySet<string | undefined>, others: readonly string[]): readonly string[] {
    const whyMissing = (name?: string): string | undefined => this.build()?.whyMissing?.(name);
    const hasNone = (): boolean => [undefined, ...others].every((name) => whyMissing(name) !== undefined);
    return [...(used.size === 0 && hasNone() ? [undefined] : used)]
      .flatMap((name) => whyMissing(name) ?? [])
      .map((reason) => `${reason} Until then, calls with a transaction there fail.`);
  }

  override ping(limit: number): Promise<unknown> | undefined {
    return this.built?.ping?.(limit);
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
