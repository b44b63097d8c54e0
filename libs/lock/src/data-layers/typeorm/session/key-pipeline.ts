/**
 * Requests the keys of one call together with its BEGIN, if the application has set `pg`'s option `pipeline: true`.
 *
 *     begin ─────────────────────► follow ───────────────────────────► take, per later key
 *     BEGIN and the first keys     the session exists; further keys    the key's response
 *
 * The server still takes the keys in turn, and waits at a busy key without touching the later ones. A busy or reserved key fails with an
 * error, which aborts its savepoint, so the server refuses the requests behind it. After a failure, the remaining keys go one by one.
 *
 * The call still asks the strategy for each key, so each key has its own events and errors. It finds the key's response here.
 */
import type { Script, StatementResult } from '../../../sql/statement-script.js';
import { ResponseTimeout, WaitLimit, within } from '../internals/call-wait-limit.js';
import {
  POLL_INTERVAL_MS,
  type PooledConnection,
  SECOND_CONNECTION_POOL_WAIT_MS,
} from '../pool/pooled-connection.js';
import type { LockSession } from './lock-session.js';

type Results = readonly StatementResult[];

/** One of a call's keys after the first. */
export interface LaterRequest {
  readonly key: string;
  /** Builds the SQL that takes the key in the open transaction. */
  readonly statements: () => string;
}

/** The most requests that are on their way at once. The server refuses, and logs, each one behind a busy or cancelled key. */
const MAX_KEYS_AT_ONCE = 32;

export class KeyPipeline {
  /** The responses that the call has not taken yet, by key. Only a successful request resolves its promise. */
  private readonly responses = new Map<string, Promise<Results>>();
  private readonly unsent: (LaterRequest & { readonly grant: (results: Results) => void })[];
  /** The responses to the requests that were sent last. */
  private sent: readonly Promise<Results>[] = [];
  /** Set while requests are on their way. Resolves when the server has answered or refused them all. */
  private unanswered: Promise<void> | undefined;
  /** Resolves when no further key will be granted. Rejects with the first failure, once that request is undone. */
  private finished: Promise<void> | undefined;
  private cancelling: Promise<unknown> | undefined;
  private onResponse: (() => void) | undefined;

  constructor(
    private readonly connection: PooledConnection,
    later: readonly LaterRequest[],
  ) {
    this.unsent = later.map((request) => {
      const { promise, resolve } = Promise.withResolvers<Results>();
      this.responses.set(request.key, promise);
      return { ...request, grant: resolve };
    });
  }

  /** Returns a script that sends the BEGIN with the first key, and later keys behind it. It resolves to the first key's response. */
  begin(statements: string): Script {
    return () => {
      const { response, mayBeFollowed } = this.connection.sendAhead(statements);
      if (mayBeFollowed) this.sendNext(MAX_KEYS_AT_ONCE - 1);
      return response;
    };
  }

  /** Called when the first key is granted. Keeps other queries off the connection until all keys are requested and answered. */
  follow(session: LockSession, { left, connectTimeout }: WaitLimit): void {
    // The first key's own limit can't be used, because it ends with that key's request.
    const wait = new WaitLimit(left, connectTimeout);
    wait.allowLateResponse();
    const isGranted = (results: Results): boolean => session.database.dialect.grantOf(results, 0).token > 0;
    this.finished = session.receiveGrants(async (onResponse) => {
      this.onResponse = onResponse;
      for (;;) {
        await this.unanswered;
        // A cancellation that is still on its way would cancel the next statement.
        await this.cancelling;
        if (!(await Promise.all(this.sent)).every(isGranted) || this.unsent.length === 0) return;
        this.sendNext(MAX_KEYS_AT_ONCE);
      }
    }, wait);
    // A call that has given up doesn't ask for the outcome.
    this.finished.catch(() => undefined);
  }

  /** Whether keys are on their way, or will be sent. */
  get isRequesting(): boolean {
    return this.unanswered !== undefined || this.unsent.length > 0;
  }

  has(key: string): boolean {
    return this.responses.has(key);
  }

  /**
   * Resolves to the response for a later key, once. Resolves to undefined if the key was not requested after all.
   *
   * @param limit - milliseconds after which the wait is cancelled, if the server has not ended it
   */
  async take(key: string, wait: WaitLimit, limit: number): Promise<Results | undefined> {
    const { responses, finished } = this;
    const granted = responses.get(key);
    responses.delete(key);
    // The method starts after the last key, and by then the session must know how much of the `ttl` is left.
    const isLast = responses.size === 0;
    const response = Promise.race([granted, finished?.then(() => undefined)]).then((results) =>
      isLast ? finished?.then(() => results) : results,
    );
    try {
      return await wait.until(response, limit).catch((error: unknown) => {
        if (!(error instanceof ResponseTimeout)) throw error;
        void this.cancel();
        return wait.until(response, Infinity);
      });
    } catch (error) {
      responses.clear();
      this.unsent.length = 0;
      throw error;
    }
  }

  /** Called before the ROLLBACK, which would otherwise wait behind a request for a key that the call no longer wants. */
  async stop(): Promise<void> {
    const { unanswered } = this;
    this.unsent.length = 0;
    // The responses usually come in a moment, and a cancellation needs a second connection.
    if (unanswered !== undefined) await within(unanswered, POLL_INTERVAL_MS).catch(() => this.cancel());
    if (this.unanswered !== undefined) this.connection.abandon('a request for a lock could not be cancelled');
  }

  private sendNext(most: number): void {
    const sent: Promise<Results>[] = [];
    for (const { statements, grant } of this.unsent.slice(0, most)) {
      const { response, mayBeFollowed } = this.connection.sendAhead(statements());
      sent.push(
        response.then((results) => {
          this.onResponse?.();
          grant(results);
          return results;
        }),
      );
      if (!mayBeFollowed) break;
    }
    this.unsent.splice(0, sent.length);
    this.sent = sent;
    this.unanswered = Promise.allSettled(sent).then(() => (this.unanswered = undefined));
  }

  private cancel(): Promise<unknown> {
    const { connection, unanswered, cancelling } = this;
    const cancelled = unanswered && connection.cancel(unanswered, SECOND_CONNECTION_POOL_WAIT_MS);
    return (this.cancelling = Promise.all([cancelling, cancelled]));
  }
}
