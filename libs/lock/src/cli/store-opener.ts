/** Opens the store for a command, closes it afterwards, and turns the store's failures into errors for the terminal. */
import { Logger } from '@nestjs/common'; // oxlint-disable-line no-restricted-imports
import { LockConfigurationError, LockUnavailableError } from '../contracts/lock-error.js';
import { isTableError } from '../contracts/internal/table-errors.js';
import { type Command, UsageError } from './argument-parser.js';
import type { Store } from './store-contract.js';
import type { CommandIo } from './command-io.js';
import { withStoreTimeout, unusableStoreError } from './store-errors.js';

type Access = Pick<Command, 'address' | 'timeout'>;

/** Opens the store that the command names, runs the work with it, and closes the store afterwards. */
export async function withStore<T>(
  command: Access,
  io: CommandIo,
  work: (store: Store) => Promise<T>,
): Promise<T> {
  // The log lines of the strategy would mix with the command's output.
  Logger.overrideLogger(false);
  const store = await storeOf(command, io);
  try {
    return await work(store);
  } finally {
    await store.strategy.close();
  }
}

/**
 * Loads only the store's own driver, because each is an optional package. No command calls `connect()`, which refuses what
 * only an application must not use: a Redis that evicts keys, or a user who may only read.
 */
async function storeOf({ address, timeout }: Access, { environment }: CommandIo): Promise<Store> {
  try {
    return address.urls[0].kind === 'redis'
      ? (await import('./redis-store.js')).redisStore(address, environment.REDIS_SENTINEL_PASSWORD)
      : (await import('./sql-store.js')).sqlStore(address, timeout);
  } catch (error) {
    if (error instanceof LockConfigurationError) throw new UsageError(error.message);
    throw error;
  }
}

/** @throws {UnreachableError} the store could not be queried, or did not respond in time. */
export async function awaitStoreResponse<T>(
  response: Promise<T>,
  command: Access,
  { name, limitation, factory }: Pick<Store, 'name' | 'limitation'> & Partial<Pick<Store, 'factory'>>,
): Promise<T> {
  try {
    return await withStoreTimeout(response, command);
  } catch (error) {
    if (!(error instanceof LockUnavailableError || error instanceof LockConfigurationError)) throw error;
    const cause = error instanceof LockUnavailableError ? (error.cause as Error | undefined) : undefined;
    // That option is the CLI's, and not the application's.
    const reason = cause?.message || error.message.replace('has createTable: false, and ', '');
    const advice = error instanceof LockConfigurationError && factory === undefined ? limitation : undefined;
    // It comes before the advice to create the table, which would show no lock of another strategy.
    const scope =
      factory !== undefined && isTableError(error)
        ? `it has no usable table of sqlLock() or typeormLock(). `
        : '';
    throw unusableStoreError(name, command.address.hosts, scope + reason, advice);
  }
}
