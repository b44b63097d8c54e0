/**
 * When the start checks the tables.
 *
 * A migration may run in any module's `onModuleInit`. Locked calls fail until the table exists, and the start fails if it is still missing
 * after those hooks.
 */
import { isTableError } from '../../contracts/internal/table-errors.js';

type Check = () => Promise<void> | void;

/**
 * The checks of one application's start that have missed a table. They run in `onModuleInit` of `LockModule`, which is before most
 * hooks of the application. One of those may migrate, so they run again before the first `onApplicationBootstrap`.
 */
export class TableChecks {
  private readonly failed: Check[] = [];

  /** Runs a check. Rejects with its error, unless that is about a table. */
  async attempt(check: Check): Promise<void> {
    try {
      await check();
    } catch (error) {
      if (!isTableError(error)) throw error;
      this.failed.push(check);
    }
  }

  /** @throws {LockConfigurationError} a table is still missing. */
  async repeatFailed(): Promise<void> {
    for (const check of this.failed.splice(0)) await check();
  }
}
