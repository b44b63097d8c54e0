/**
 * Runs a route handler inside the lock of `DistributedLockInterceptor.of()`, and decides when the handler has ended. At that point, its
 * transaction commits and its lock is released.
 *
 * Nest subscribes to the handler's result, and unsubscribes after a timeout or when the client hangs up. If the lock has a transaction, the
 * end depends on what the handler returns:
 *
 *     result                      ends                   if it fails   after a timeout or hang-up
 *     promise                     when it settles        rollback      it runs on
 *     Observable                  when it completes      rollback      it runs on to its first value, and is rolled back 3 s later
 *     Node or web stream          with the response      commit        it commits at that time
 *     file                        with the response      commit        it commits at once
 *
 * Without a transaction, an Observable doesn't get the extra 3 s. `@Sse()` routes and async generators can't have a transaction, because
 * a client that hangs up would decide how much of their work is stored.
 */
import { AsyncResource } from 'node:async_hooks';
import { types } from 'node:util';
import { StreamableFile, type CallHandler } from '@nestjs/common';
import { Subscription, type Subscriber, type TeardownLogic } from 'rxjs';
import type { LockOptions } from '../../contracts/options/lock-options.js';
import { countMisses, keepsWrites } from '../../contracts/options/no-rollback-for.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import {
  lockTransactionAround,
  logLateFailure,
  tearDown,
  noStreamInTransaction,
  warnOfRollback,
} from '../../core/service/stream-errors.js';
import { waitForClose, nodeResponse, type HttpResponse } from './http-response-utils.js';

/**
 * How long a handler's Observable may go on inside its transaction after Nest has unsubscribed. The
 * transaction is then rolled back. The time is below the default `waitTime`, so that the client's retry gets
 * the lock.
 */
const MAX_FINISH_WAIT_MS = 3_000;

export interface LockedHandler {
  readonly label: string;
  readonly options: Pick<LockOptions, 'noRollbackFor'>;
  readonly next: CallHandler;
  readonly response: HttpResponse | undefined;
  /** Whether the handler has `@Sse()`. */
  readonly isEventStream: boolean;
}

/** Runs `work` inside the handler's lock. If the signal aborts, the call stops waiting for the lock. */
export type AroundHandler = (work: () => Promise<void>, signal: AbortSignal) => Promise<void>;

export function runLocked(
  handler: LockedHandler,
  lock: AroundHandler,
  subscriber: Subscriber<unknown>,
): TeardownLogic {
  const unsubscribed = new AbortController();
  let ended: HandlerRun | undefined;
  const work = async (): Promise<void> => {
    // Don't call the handler if the client has hung up while the lock's transaction was beginning.
    unsubscribed.signal.throwIfAborted();
    const run = new HandlerRun(handler, subscriber, unsubscribed.signal);
    await run.runToEnd();
    ended = run;
  };
  // `Promise.try` turns a throw of the user's key function into a rejection, so that the request fails as it does when a handler throws.
  const released = Promise.try(lock, work, unsubscribed.signal);
  released.then(
    () => {
      // Outer interceptors and the client get the results only after the commit. A cache must not store a result whose commit fails.
      for (const result of ended?.results ?? []) subscriber.next(result);
      subscriber.complete();
    },
    (error: unknown) => {
      // A stream, a download or a handler with `@Res()` responds before the commit. If the commit then fails, only the log can report it.
      if (ended?.isTransactional && (subscriber.closed || hasSentHeaders(handler)))
        logLateFailure(handler.label, error);
      subscriber.error(error);
    },
  );
  return () => unsubscribed.abort();
}

/**
 * One run of a handler inside its lock. Server-sent events and streamed bodies are passed on at once. Other results are kept in `results`
 * until the lock has been released.
 */
class HandlerRun {
  readonly results: unknown[] = [];
  readonly isTransactional = lockTransactionAround() !== undefined;
  private readonly missesBefore = countMisses();
  /** Whether the handler's Observable has not reached its end. */
  private isUnfinished = true;
  private last: { readonly value: unknown } | undefined;
  private finishTimer: NodeJS.Timeout | undefined;
  private readonly subscription = new Subscription();
  private resolve!: () => void;
  private reject!: (error: unknown) => void;

  constructor(
    private readonly handler: LockedHandler,
    private readonly subscriber: Subscriber<unknown>,
    private readonly unsubscribed: AbortSignal,
  ) {}

  /** Calls the handler. Resolves if the handler's writes should be committed, and otherwise rejects. */
  async runToEnd(): Promise<void> {
    if (this.isTransactional && this.handler.isEventStream) throw noStreamInTransaction(this.handler.label);
    this.unsubscribed.addEventListener('abort', this.onUnsubscribe);
    try {
      await new Promise<void>((resolve, reject) => {
        this.resolve = resolve;
        this.reject = reject;
        this.subscription.add(
          this.handler.next.handle().subscribe({
            next: (value) => this.receive(value),
            error: (error: unknown) => this.fail(error),
            complete: () => this.complete(),
          }),
        );
      });
    } finally {
      this.unsubscribed.removeEventListener('abort', this.onUnsubscribe);
      clearTimeout(this.finishTimer);
    }
  }

  private receive(value: unknown): void {
    if (this.isTransactional && isAsyncGenerator(value))
      return this.reject(noStreamInTransaction(this.handler.label));
    if (this.unsubscribed.aborted) return this.endSoon();
    this.last = { value };
    bindGeneratorContext(value);
    if (this.handler.isEventStream || isStreamed(value)) this.subscriber.next(value);
    else this.results.push(value);
  }

  private fail(error: unknown): void {
    const rollsBack = this.isTransactional && !keepsWrites(error, this.handler.options, this.missesBefore);
    if (rollsBack && this.unsubscribed.aborted && (this.finishTimer ?? this.last) !== undefined)
      warnOfRollback(this.handler.label, error);
    this.reject(error);
  }

  private complete(): void {
    const { response } = this.handler;
    const body = this.last?.value;
    this.isUnfinished = false;
    this.unsubscribed.removeEventListener('abort', this.onUnsubscribe);
    if (!isStreamed(body) || response === undefined) return this.end();
    // The handler has returned a file, but Nest has unsubscribed. So commit and release the lock now, without
    // waiting for the response. The file's stream doesn't need the transaction: it runs outside it, and can
    // see the handler's writes only after the commit.
    if (this.unsubscribed.aborted && body instanceof StreamableFile) return this.end();
    // Nest sends a streamed body after the handler has returned it, so keep the lock until the response is closed.
    waitForClose(response).then(() => this.end(), this.reject);
    this.subscriber.complete();
  }

  /**
   * Nest 10 doesn't unsubscribe at a hang-up unless the handler has `@Sse()`, so with Nest 10 an Observable
   * keeps its lock until it completes.
   */
  private readonly onUnsubscribe = (): void => {
    if (this.handler.isEventStream) return this.end();
    // If the handler has emitted no value yet, let it run on with its lock. It may have returned a promise, which Nest wraps in an
    // Observable, and a promise can't be cancelled.
    if (this.last === undefined) return;
    if (hasSentHeaders(this.handler)) this.end();
    else this.endSoon();
  };

  private endSoon(): void {
    if (this.isTransactional) this.finishTimer ??= setTimeout(() => this.end(), MAX_FINISH_WAIT_MS).unref();
    else this.end();
  }

  private end(): void {
    // The handler's Observable has not completed, so its transaction must be rolled back. The error is a `LockError`, because the option
    // `noRollbackFor` can't exempt those. Another error might commit half of the handler's work.
    if (this.isTransactional && this.isUnfinished)
      this.fail(new LockConfigurationError('it did not end in time'));
    else this.resolve();
    tearDown(this.subscription);
  }
}

function hasSentHeaders({ response }: LockedHandler): boolean {
  return response !== undefined && nodeResponse(response).headersSent;
}

function isAsyncGenerator(value: unknown): value is AsyncGenerator {
  return types.isGeneratorObject(value) && Symbol.asyncIterator in value;
}

/** Whether Nest sends the value piece by piece: a file, or since Nest 12 an async iterable, a web stream or a web response. */
function isStreamed(value: unknown): boolean {
  const isWebResponse = Object.prototype.toString.call(value) === '[object Response]';
  return value instanceof StreamableFile || isWebResponse || Symbol.asyncIterator in Object(value);
}

/**
 * Binds an async generator to the current async context. Nest iterates the generator later, outside that context, and a locked call in the
 * generator's body would then wait for the handler's own lock.
 */
function bindGeneratorContext(value: unknown): void {
  if (types.isGeneratorObject(value)) value.next = AsyncResource.bind(value.next.bind(value));
}
