/**
 * Gives the application's migrations time to create the library's tables.
 *
 * A migration may run in any module's `onModuleInit`. Locked calls fail until the table exists, but the startup fails only if the table is
 * still missing after all those hooks.
 */
import { isTableError } from '../../contracts/internal/table-errors.js';

type Check = () => Promise<void> | void;

/**
 * Remembers the startup checks that didn't find their table. The checks first run in `onModuleInit` of `LockModule`, which comes before
 * most of the application's hooks. One of those hooks may migrate, so the failed checks run again before the first
 * `onApplicationBootstrap`.
 */
export class TableChecks {
  private readonly failed: Check[] = [];

  /** Runs a check. If the check fails because of a table, it is remembered for `repeatFailed`. Any other error is rethrown. */
  async attempt(check: Check): Promise<void> {
    try {
      await check();
    } catch (error) {
      if (!isTableError(error)) throw error;
      this.failed.push(check);
    }
  }

  /**
   * Repeats the startup checks that didn't find their table, because a migration may have created the table since.
   *
   * @throws {LockConfigurationError} a table is still missing.
   */
  async repeatFailed(): Promise<void> {
    for (const check of this.failed.splice(0)) await check();
  }
}
