/**
 * The records of jobs in Redis, over the connections of the locks.
 *
 *     PREFIX{@tick:jobs}:record:ID   a string: the text of one record
 *     PREFIX{@tick:jobs}:records     a sorted set of all ids, so that listing needs no SCAN
 *
 * - No lock has these keys, whose own end in `}` or `}:queue`. They begin like the claims of ticks, so an ACL that names each
 *   resource allows them already.
 * - They share one slot, so one script changes a record and the index together.
 * - Each expires, the index with its last record. If Redis evicts one of the two, the next write restores both.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import type { JobStore, StoredText } from '../../contracts/internal/job-store.js';
import { LockConfigurationError, LockUnavailableError } from '../../contracts/lock-error.js';
import { refusedBy } from '../redis-server/rejected-commands.js';
import type { Router } from './connection/router.js';
import { explainFailure } from './explain-failure.js';
import { isRedirection, unreachable } from './lock-route.js';
import type { ScriptName, Server } from './lock-route.types.js';

/** For how long a script is sent again while Redis is being connected to, or its slot moves. */
const MAX_SEARCH_MS = 1_000;
const SEARCH_PAUSE_MS = 50;

/** Maximum number of reads on their way. The commands of locks wait behind them. */
const MAX_READS = 50;

/** The digits of Redis' clock at the start of a reply. */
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

  /** Reads each record by a script of its own, because some servers refuse keys that a script has not declared. */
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

  /** Each script can run twice. A silent connection ends by itself, so this needs no timer. */
  private async run(
    script: ScriptName,
    keys: readonly string[],
    args: readonly string[] = [],
  ): Promise<string> {
    const { router } = this;
    await router.start();
    let endsAt: number | undefined;
    /** The server to which the slot is moving. */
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
