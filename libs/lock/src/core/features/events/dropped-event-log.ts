/** Logs the events that got no lock. No caller sees the error of an event handler, so a lost event would otherwise go unnoticed. */
import { printable } from '../../../contracts/keys/lock-key.js';
import { Logger } from '../../../utils/logger.js';
import { startInEmptyContext } from '../../../utils/empty-async-context.js';
import type { CallSpec } from '../../call/call-spec.js';

const INTERVAL_MS = 5_000;
const MAX_KEYS_PER_LINE = 1_000;

/** The errors of event handlers that have been logged. Such an error need not become an unhandled rejection in order to be noticed. */
export const loggedErrors = new WeakSet<object>();

interface Drops {
  readonly label: string;
  readonly why: string;
  readonly keys: Set<string>;
  count: number;
}

/**
 * Logs the events that were dropped because they got no lock. The first is logged at once, and later ones are collected into one line per
 * handler and reason. Keys are not shortened, because someone may need them to repair the data.
 */
export class DropLog {
  private readonly logger = new Logger('DistributedLock');
  private readonly pending = new Map<string, Drops>();
  private timer: NodeJS.Timeout | undefined;
  private interval = INTERVAL_MS;
  private writtenAt = -Infinity;

  add({ label, keys }: CallSpec, why: string, error: Error): void {
    loggedErrors.add(error);
    const drops = this.pending.getOrInsertComputed(label + why, () => ({
      label,
      why,
      keys: new Set<string>(),
      count: 0,
    }));
    drops.count += 1;
    for (const key of keys) if (drops.keys.size <= MAX_KEYS_PER_LINE) drops.keys.add(key);
    const delay = this.writtenAt + this.interval - performance.now();
    if (delay <= 0) this.write();
    else this.timer ??= setTimeout(() => startInEmptyContext(() => this.write()), delay);
  }

  /** Called at shutdown. Writes the collected lines, and logs later drops at once, because the process may end at any moment. */
  close(): void {
    this.interval = 0;
    this.write();
  }

  private write(): void {
    clearTimeout(this.timer);
    this.timer = undefined;
    this.writtenAt = performance.now();
    for (const { label, why, keys, count } of this.pending.values()) {
      const dropped = count === 1 ? 'dropped an event for' : `dropped ${count} events for`;
      this.logger.error(
        `${label} ${dropped} ${keyList(keys)}, because ${why}. ` +
          'A dropped event is lost unless its broker delivers it again: see docs/guides/events.md.',
      );
    }
    this.pending.clear();
  }
}

export function keyList(keys: ReadonlySet<string>): string {
  return [...keys]
    .slice(0, MAX_KEYS_PER_LINE + 1)
    .map((key, at) => (at < MAX_KEYS_PER_LINE ? `"${printable(key, Infinity)}"` : 'and more keys'))
    .join(', ');
}
