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
  // Turns Nest's logger off, because the log lines of the lock strategy would mix with the command's output.
  Logger.overrideLogger(false);
  const store = await storeOf(command, io);
  try {
    return await work(store);
  } finally {
    await store.strategy.close();
  }
}

/**
 * Creates the Redis or SQL store for the address. Only that store's module is imported, because the drivers are optional packages.
 *
 * The CLI never calls the strategy's `connect()`. That method rejects setups that are unsafe for an application but fine for the CLI: a
 * Redis that evicts keys, or a read-only user.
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

/**
 * Awaits a store's response, and turns a failure into an error that the CLI can print.
 *
 * @throws {UnreachableError} the store could not be queried, or did not respond in time.
 */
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
    // Removes `createTable: false` from the message. The CLI has set that option itself, so the user would look for it in the application
    // in vain.
    const reason = cause?.message || error.message.replace('has createTable: false, and ', '');
    const advice = error instanceof LockConfigurationError && factory === undefined ? limitation : undefined;
    // If no lock table can be used, the message first says that the CLI has tried the tables of both SQL strategies. The original error
    // only advises creating the table of `sqlLock()`, which wouldn't help a user of `typeormLock()`.
    const scope =
      factory !== undefined && isTableError(error)
        ? `it has no usable table of sqlLock() or typeormLock(). `
        : '';
    throw unusableStoreError(name, command.address.hosts, scope + reason, advice);
  }
}
