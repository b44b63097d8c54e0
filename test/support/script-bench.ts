import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { Redis } from 'ioredis';
import { SCRIPTS } from '../../libs/lock/src/stores/redis/core/scripts/scripts.generated';

const INBOX = 'lock:inbox:';
/** Microseconds. */
export const START = 1_700_000_000_000_000;

/** The scripts of the last release, by name. They run beside today's while an application is deployed. */
export const RELEASED_SCRIPTS = JSON.parse(
  readFileSync(join(__dirname, '../releases/0.18.0/scripts.json'), 'utf8'),
) as Readonly<Record<string, string>>;

/** Makes a script treat two grants as many, so that small tests reach summary.lua. */
export function withEarlySummary(source: string): string {
  return source
    .replace(/MIN_SUMMARIZED = \d+/, 'MIN_SUMMARIZED = 2')
    .replace('#state >= LONG', '#state > 16')
    .replace(/SEARCHED_BYTES = \d+/, 'SEARCHED_BYTES = 256');
}

/** The arguments of one `sync`. Lists are separated by commas. Missing fields at the end of an item get default values. */
export interface Said {
  /** id:count:lease:limit:ticket */
  readonly entries?: string;
  /** Whether it is a non-waiting call. */
  readonly tries?: boolean;
  /** token:closed */
  readonly releases?: string;
  /** id:count:lease:limit */
  readonly cancels?: string;
  /** The longest `ttl` of the calls, if there is a ticket or the server is young. */
  readonly ttl?: number | undefined;
  /** Microseconds, while the server is young. */
  readonly startedAt?: number | undefined;
  /** Whether one of the entries was sent before. */
  readonly isRepeated?: boolean;
}

/** Runs the scripts on a real Redis. A process is only an id here, with an inbox while it lives. */
export class ScriptBench {
  readonly redis: Redis;
  /** Microseconds. The scripts read this clock instead of Redis' own. */
  clock = START;
  /** Processes that run the scripts of the last release. */
  readonly released = new Set<string>();
  private readonly inboxes: Redis;
  private readonly received: string[] = [];

  constructor(
    url: string,
    readonly keys: readonly [string, string] = ['lock:{stock:1}', 'lock:{stock:1}:queue'],
  ) {
    this.redis = new Redis(url);
    this.inboxes = new Redis(url);
    this.inboxes.on('smessage', (channel: string, message: string) =>
      this.received.push(`${channel.slice(INBOX.length)} ${message}`),
    );
  }

  sync(process: string, said: Said): Promise<string> {
    const { entries, tries, releases, cancels, ttl, startedAt, isRepeated } = said;
    const requests = (tries === true ? 'T' : 'W') + complete(entries, ['', '1', '1000', '1', '0']);
    const args = [process + requests, `S${INBOX}`];
    if (releases ?? cancels ?? ttl) args.push(complete(releases, ['', '0']));
    if (cancels ?? ttl) args.push(complete(cancels, ['', '1', '1000', '1']));
    if (ttl !== undefined) args.push(String(ttl));
    if (startedAt !== undefined) args.push(sixteen(startedAt));
    if (isRepeated === true) args.push(...Array<string>(6 - args.length).fill(''), 'again');
    return this.run(process, 'sync', ...args);
  }

  /** `entries`: the entries of the grant as id:count:lease:limit, separated by commas. */
  extend(process: string, token: string, lease: number, entries = '1:1:1000:1'): Promise<string> {
    const count = entries.split(',').reduce((sum, entry) => sum + Number(entry.split(':')[1]), 0);
    const last = sixteen(Number(token) + count - 1);
    return this.run(
      process,
      'extend',
      token + process,
      String(lease),
      last + entries,
      entries.split(':').at(-2) ?? '',
    );
  }

  forceRelease(process: string): Promise<string> {
    return this.run(process, 'forceRelease', process, `S${INBOX}`);
  }

  listen(process: string): Promise<unknown> {
    return this.inboxes.ssubscribe(INBOX + process);
  }

  /** Closes its inbox. */
  leave(process: string): Promise<unknown> {
    return this.inboxes.sunsubscribe(INBOX + process);
  }

  /** Messages in all inboxes since the last call, as `process message`. */
  async messages(): Promise<readonly string[]> {
    // Its answer arrives after all messages.
    await this.inboxes.ping();
    return this.received.splice(0);
  }

  queue(): Promise<string[]> {
    return this.redis.zrange(this.keys[1], '0', '-1');
  }

  async reset(): Promise<void> {
    await this.inboxes.sunsubscribe();
    await this.redis.del(...this.keys);
    this.received.length = 0;
    this.released.clear();
  }

  close(): void {
    this.redis.disconnect();
    this.inboxes.disconnect();
  }

  private run(process: string, name: keyof typeof SCRIPTS, ...args: readonly string[]): Promise<string> {
    const { keys } = SCRIPTS[name];
    const source = this.released.has(process) ? RELEASED_SCRIPTS[name] : SCRIPTS[name].source;
    const clock = sixteen(this.clock);
    const timed = source.replaceAll(
      "redis.call('TIME')",
      `{ '${clock.slice(0, 10)}', '${clock.slice(10)}' }`,
    );
    return this.redis.eval(timed, keys, ...this.keys.slice(0, keys), ...args) as Promise<string>;
  }
}

/** An id of 32 characters. It ends with a digit, because many host names do (`web-1`). */
export function processNamed(name: string): string {
  return `${name.padEnd(31, '_')}1`;
}

/** A token, a ticket or a time in microseconds, in 16 digits. */
export function sixteen(value: number): string {
  return String(value).padStart(16, '0');
}

function complete(list = '', parts: readonly string[]): string {
  if (list === '') return '';
  const items = list.split(',').map((item) => item.split(':'));
  return items.map((item) => parts.map((part, at) => item[at] ?? part).join(':')).join(',');
}
