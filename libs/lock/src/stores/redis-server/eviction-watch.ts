/**
 * Detects a Redis that may evict locks to free memory. Even the policy `volatile-lru` does that, because locks have an expiry.
 *
 * `redisLock()` and `quorumLock()` refuse to start with such a policy, unless they have `eviction: 'accept'`. After the startup, they warn
 * if the policy changes to one that evicts. They also warn if Redis does evict keys, even with `eviction: 'accept'`.
 *
 * To notice that, each process sends `INFO` every 3 seconds, or once a minute while it is idle and eviction is off.
 */
import type { Logger } from '@nestjs/common';

/** The fields of the reply to `INFO`. */
export type ServerInfo = ReadonlyMap<string, string>;

interface Memory {
  /** The server's `maxmemory-policy`, or undefined if the server never evicts keys. */
  readonly policy: string | undefined;
  readonly evictedKeys: number;
}

/** Milliseconds between two `INFO` commands while a Redis server can evict keys, or while locks are in use. */
const PAUSE = 3_000;

/**
 * Milliseconds between two `INFO` commands while no lock is in use and no server can evict keys. It is long, because some hosted Redis
 * services charge per command.
 */
const IDLE_PAUSE = 60_000;

/** Milliseconds between two warnings about evicted keys. */
const WARNING_PAUSE = 60_000;

/** Watches whether servers can evict keys, and whether they do. An evicted lock can have two holders. */
export class EvictionWatch {
  /**
   * Whether a lock was requested since the last `INFO` check. The strategy sets this, so that the checks are more frequent while locks are
   * in use.
   */
  isInUse = false;
  private readonly servers = new Map<string, Memory>();
  private timer: NodeJS.Timeout | undefined;
  private askedAt = performance.now();
  private warnedAt = -Infinity;
  private isQuiet = false;
  private isClosed = false;

  constructor(
    private readonly factory: 'redisLock' | 'quorumLock',
    private readonly isAccepted: boolean,
    private readonly logger: Logger,
    /** Sends `INFO` to every connected server, and passes the replies to {@link see}. */
    private readonly queryInfo: () => void,
  ) {}

  /** The error message for a Redis server that can evict keys. Undefined if there is no such server, or with `eviction: 'accept'`. */
  get problem(): string | undefined {
    const server = [...this.servers].find(([, { policy }]) => policy !== undefined);
    return server === undefined || this.isAccepted ? undefined : this.describe(server[0], server[1].policy);
  }

  /**
   * Suppresses the warning "Redis can evict locks" until the promise `start` has settled. During the startup, the same text is thrown as an
   * error ({@link problem}), so the warning would only repeat it.
   */
  holdWarnings<T>(start: Promise<T>): Promise<T> {
    this.isQuiet = true;
    return start.finally(() => (this.isQuiet = false));
  }

  see(address: string, info: ServerInfo): void {
    if (this.isClosed || !info.has('maxmemory_policy')) return;
    this.timer ??= setInterval(() => this.tick(), PAUSE).unref();
    const isSafe = info.get('maxmemory_policy') === 'noeviction' || info.get('maxmemory') === '0';
    const policy = isSafe ? undefined : info.get('maxmemory_policy');
    const evictedKeys = Number(info.get('evicted_keys') ?? 0);
    const before = this.servers.get(address);
    this.servers.set(address, { policy, evictedKeys });
    if (policy !== undefined && policy !== before?.policy && !this.isAccepted && !this.isQuiet) {
      this.logger.warn(this.describe(address, policy));
    }
    if (before === undefined || evictedKeys <= before.evictedKeys) return;
    if (performance.now() < this.warnedAt + WARNING_PAUSE) return;
    this.warnedAt = performance.now();
    this.logger.warn(
      `Redis (${address}) has evicted ${evictedKeys - before.evictedKeys} keys, because its memory is full. If a held lock ` +
        'was among them, a second call can get it. Give Redis more memory, or set maxmemory-policy to noeviction.',
    );
  }

  close(): void {
    this.isClosed = true;
    clearInterval(this.timer);
  }

  private tick(): void {
    const canEvict = [...this.servers.values()].some(({ policy }) => policy !== undefined);
    if (!canEvict && !this.isInUse && performance.now() < this.askedAt + IDLE_PAUSE) return;
    this.isInUse = false;
    this.askedAt = performance.now();
    this.queryInfo();
  }

  private describe(address: string, policy: string | undefined): string {
    return (
      `Redis (${address}) evicts keys when its memory is full (maxmemory-policy ${policy}), locks included. ` +
      'Set maxmemory-policy to noeviction, or use a Redis of its own for locks. If its memory never fills up, ' +
      `${this.factory}({ eviction: 'accept' }) accepts the policy, and warns when Redis evicts.`
    );
  }
}

/** Parses the `name:value` lines of Redis' `INFO` into a map. With other separators, it parses replies such as that of `CLIENT INFO`. */
export function fieldsOf(text: string, separator: string | RegExp = /\r?\n/, equals = ':'): ServerInfo {
  const pairs = text.split(separator).map((line): [string, string] => {
    const at = line.indexOf(equals);
    return [line.slice(0, at), line.slice(at + 1).trim()];
  });
  return new Map(pairs);
}
