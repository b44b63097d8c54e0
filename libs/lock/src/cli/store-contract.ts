/**
 * The interface through which the CLI's commands use Redis or a SQL database, and the helpers that `redis-store.ts` and `sql-store.ts`
 * share.
 */
import { readFileSync } from 'node:fs';
import type { ConnectionOptions } from 'node:tls';
import type { LockStrategy, LockStrategyFactory } from '../contracts/lock-strategy.js';
import { UsageError, type StoreAddress, type TlsFlags } from './argument-parser.js';

/** The store whose locks a command shows. */
export interface Store {
  /** An instance of the same lock strategy that the applications use with this store. The CLI inspects and releases locks through it. */
  readonly strategy: LockStrategy & Required<Pick<LockStrategy, 'inspect' | 'forceRelease' | 'close'>>;
  /** The name of the store at the beginning of a message, such as `Redis` or `The database`. */
  readonly name: string;
  /** The settings that the CLI tells the user to check when a lock is unexpectedly free, such as `--prefix` and the address. */
  readonly settings: string;
  /** The names of the strategies whose locks the CLI can see in this store, for messages. For example, `redisLock()`. */
  readonly factory: string;
  /** A sentence for the user about the locks or waiters that the CLI can't see in this store. */
  readonly limitation?: string;
}

/** Builds a lock strategy from its factory without a Nest application, so the factory can't inject providers. */
export function strategyOf(factory: LockStrategyFactory): Store['strategy'] {
  return factory({
    strategy: 'default',
    get: () => {
      throw new Error('There is no application here.');
    },
  }) as Store['strategy'];
}

/**
 * Returns the URL of a database, and the driver options for the CLI's TLS flags.
 *
 * @throws {UsageError} a certificate or key file can't be read.
 */
export function databaseAt({ urls: [{ href }], tls }: StoreAddress): {
  readonly url: string;
  readonly options?: object;
} {
  if (tls === undefined) return { url: href };
  // Removes TLS parameters such as `sslmode` from the URL, because pg would prefer them to the CLI's TLS flags.
  return { url: href.replace(/(?<=[?&])ssl\w*=[^&]*&?/g, ''), options: { ssl: tlsOptionsOf(tls) } };
}

/**
 * Turns the CLI's TLS flags into Node's TLS options.
 *
 * @throws {UsageError} a certificate or key file can't be read.
 */
export function tlsOptionsOf({ cacert, cert, key, sni, insecure }: TlsFlags): ConnectionOptions {
  return {
    ca: contentOf('--cacert', cacert),
    cert: contentOf('--cert', cert),
    key: contentOf('--key', key),
    ...(sni !== undefined && { servername: sni }),
    rejectUnauthorized: !insecure,
  };
}

function contentOf(flag: string, file: string | undefined): string | undefined {
  try {
    return file === undefined ? undefined : readFileSync(file, 'utf8');
  } catch (error) {
    throw new UsageError(`The file of ${flag} can't be read (${(error as NodeJS.ErrnoException).code}).`);
  }
}
