/**
 * Stores the records of scheduled jobs' runs in Redis, using the same connections as the locks. There are two kinds of Redis keys:
 *
 * - `PREFIX{@tick:jobs}:record:ID` is a string with one record.
 * - `PREFIX{@tick:jobs}:records` is the index, a sorted set of all ids. With it, listing the records needs no SCAN.
 *
 * The names can't collide with a lock's keys, which end in `}` or `}:queue`. Jobs already lock keys that begin with `@tick:`, so an ACL
 * that allows those keys allows these too. The common hash tag puts all keys in one Cluster slot, so one script can change a record and the
 * index together.
 *
 * Each record expires, and the index expires with the last record. If Redis evicts a record or the index, the next write restores both.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import type { JobStore, StoredText } from '../../contracts/internal/job-store.js';
import { LockConfigurationError, LockUnavailableError } from '../../contracts/lock-error.js';
import { refusedBy } from '../redis-server/rejected-commands.js';
import type { Router } from './connection/router.js';
import { explainFailure } from './explain-failure.js';
import { isRedirection, unreachable } from './lock-route.js';
import type { ScriptName, Server } from './lock-route.types.js';

/** For how long a Lua script is retried while Redis is still being connected to, or while the Cluster slot of the job records is moving. */
const MAX_SEARCH_MS = 1_000;
const SEARCH_PAUSE_MS = 50;

/**
 * The maximum number of job records that are read at once. It is limited, because lock commands share the connection, and wait behind these
 * reads.
 */
const MAX_READS = 50;

/** The number of digits of the timestamp with which the reply to `readJob` begins: Redis' time in milliseconds. */
const CLOCK_LENGTH = 13;

export class RedisJobStore implements JobStore {
  private readonly base: string;
  private readonly index: string;

  constructor(
    private readonly prefix: string,
    private readonly strategy: string,
    private readonly router: Router,
  ) {
    this.base = `${prefix}{@tick:jobs}:`;
    this.index = `${this.base}records`;
  }

  async read(id: string): Promise<StoredText> {
    const reply = await this.run('readJob', [this.keyOf(id)]);
    const text = reply.length > CLOCK_LENGTH ? reply.slice(CLOCK_LENGTH + 1) : undefined;
    return { text, now: Number(reply.slice(0, CLOCK_LENGTH)) };
  }

  /**
   * Returns all job records. Each is read by a separate run of a script, because some Redis servers don't let a script access keys that
   * weren't passed in KEYS.
   */
  async list(): Promise<readonly StoredText[]> {
    const ids = (await this.run('listJobs', [this.index])).split(',').filter((id) => id !== '');
    const texts: StoredText[] = [];
    while (ids.length > 0)
      texts.push(...(await Promise.all(ids.splice(0, MAX_READS).map((id) => this.read(id)))));
    return texts.filter(({ text }) => text !== undefined);
  }

  async replace(
    id: string,
    expected: string | undefined,
    text: string | undefined,
    keepFor: number,
  ): Promise<boolean> {
    const texts = [expected, text].map((each) => (each === undefined ? '' : `=${each}`));
    return (
      (await this.run('replaceJob', [this.keyOf(id), this.index], [id, ...texts, String(keepFor)])) === '1'
    );
  }

  private keyOf(id: string): string {
    return `${this.base}record:${id}`;
  }

  /**
   * Runs a Lua script for job records, and retries after a lost connection or a Cluster redirection. That is safe, because each of these
   * scripts may run twice. No timeout is needed here, because a connection closes itself when Redis doesn't reply.
   */
  private async run(
    script: ScriptName,
    keys: readonly string[],
    args: readonly string[] = [],
  ): Promise<string> {
    const { router } = this;
    await router.start();
    let endsAt: number | undefined;
    /** The Cluster node that an ASK redirection has named, while the slot of the job records is migrating to it. */
    let redirectedTo: Server | undefined;
    for (;;) {
      const server = redirectedTo ?? router.serverOf(this.index);
      const connection = server?.connection;
      const reply =
        connection &&
        (await new Promise<string | Error>((resolve) =>
          connection.run(script, keys, args, redirectedTo !== undefined, resolve),
        ));
      if (typeof reply === 'string') return reply;

      const isLate = performance.now() > (endsAt ??= performance.now() + MAX_SEARCH_MS);
      if (reply === undefined || !connection?.isOpen) {
        if (isLate || router.isDown) throw this.unavailable(reply ?? server?.lastError ?? router.lastError);
        redirectedTo = undefined;
      } else if (!isLate && reply.message.startsWith('NOSCRIPT')) {
        connection.forget(script);
        continue;
      } else if (!isLate && isRedirection(reply)) {
        const [, target] = /^ASK \d+ (\S+)/.exec(reply.message) ?? [];
        redirectedTo = target === undefined ? undefined : router.serverAt(target);
        if (redirectedTo !== undefined) continue;
        router.refresh();
      } else {
        throw this.explain(reply);
      }
      await sleep(SEARCH_PAUSE_MS);
    }
  }

  private explain(cause: Error): unknown {
    const context = { strategy: this.strategy, cause };
    const reason = cause.message.replace(/\.$/, '');
    if (refusedBy(cause) !== undefined) {
      return new LockConfigurationError(
        `Redis refuses the records of jobs: ${reason}. Allow the keys ${this.prefix}* and the commands of locks in the user's ACL.`,
        context,
      );
    }
    if (!/\bWRONGTYPE\b/.test(reason)) return new LockUnavailableError(`${reason}.`, context);
    return new LockConfigurationError(
      `Another program uses the keys of the records of jobs in Redis. Delete its keys that match ${this.prefix}*tick:jobs*.`,
      context,
    );
  }

  private unavailable(cause: Error | undefined): unknown {
    if (cause instanceof LockConfigurationError) return cause;
    const reason = `${unreachable(cause).message}. Check address, password and TLS, and that Redis runs.`;
    return explainFailure(new LockUnavailableError(reason, { strategy: this.strategy, cause }));
  }
}
