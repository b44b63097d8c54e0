/** What the CLI's commands need of a store, and the helpers that `redis-store.ts` and `sql-store.ts` share. */
import { readFileSync } from 'node:fs';
import type { ConnectionOptions } from 'node:tls';
import type { LockStrategy, LockStrategyFactory } from '../contracts/lock-strategy.js';
import { UsageError, type StoreAddress, type TlsFlags } from './argument-parser.js';

/** The store whose locks a command shows. */
export interface Store {
  /** The strategy of the applications that use it. */
  readonly strategy: LockStrategy & Required<Pick<LockStrategy, 'inspect' | 'forceRelease' | 'close'>>;
  /** Begins a sentence: `Redis`. */
  readonly name: string;
  /** What to check when a lock is free that should be held. */
  readonly settings: string;
  /** The only strategies whose locks the CLI sees there: `redisLock()`. */
  readonly factory: string;
  /** What else the CLI can't see there, and where to find it. */
  readonly limitation?: string;
}

/** Builds a strategy without an application. */
export function strategyOf(factory: LockStrategyFactory): Store['strategy'] {
  return factory({
    strategy: 'default',
    get: () => {
      throw new Error('There is no application here.');
    },
  }) as Store['strategy'];
}

/**
 * The URL of a database, and the options for its driver.
 *
 * @throws {UsageError} a file can't be read.
 */
export function databaseAt({ urls: [{ href }], tls }: StoreAddress): {
  readonly url: string;
  readonly options?: object;
} {
  if (tls === undefined) return { url: href };
  // pg would prefer the URL's own TLS settings to the flags.
  return { url: href.replace(/(?<=[?&])ssl\w*=[^&]*&?/g, ''), options: { ssl: tlsOptionsOf(tls) } };
}

/** @throws {UsageError} a file can't be read. */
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
