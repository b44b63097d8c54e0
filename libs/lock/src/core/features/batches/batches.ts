import { setMaxListeners } from 'node:events';
import type { ResolvedLockOptions } from '../../../contracts/options/lock-options.js';
import { LockBusyError, LockShutdownError, LockUnavailableError } from '../../../contracts/lock-error.js';
import type { LockEvent, LockEvents, LockInstrumentation } from '../../../contracts/lock-events.js';
import { logFailure } from '../../../utils/log-failure.js';
import { Logger } from '../../../utils/logger.js';
import { markHandled, holdInstrumented } from '../../execution/instrumentation-calls.js';
import type { BatchPart, CallSpec } from '../../call/call-spec.js';
import { waitSignalOf } from '../../context/request-abort-signal.js';
import type { LockExecutor } from '../../execution/lock-executor.js';
import type { LockedCall } from '../../execution/locked-call.js';
import { hasLossListener } from '../../diagnostics/lock-reporter.js';
import { BatchQueue, kindOf, runsOf, type StoreRequest } from './batch-queue.js';
import { BatchedCall, SharedRun } from './batched-call.js';
import { startInEmptyContext } from '../../../utils/empty-async-context.js';

/** The dependencies of {@link Batches}. */
export interface BatchParts {
  readonly executor: LockExecutor;
  readonly events: LockEvents;
  readonly instrumentation: LockInstrumentation | undefined;
}

/**
 * Implements the option `batch`: queues the calls of a method, and serves many of them with one run of the method. `batch-queue.ts` decides
 * which calls run together.
 *
 * Each run takes the lock once. So `holdAtLeast`, `holdAtMost`, `limit` and `TestLocks.log` see one call per run.
 */
export class Batches {
  private readonly logger = new Logger('DistributedLock');
  /**
   * One scheduler for each group of calls that may share a run: the same method, object, keys and other arguments (`kindOf`). A scheduler
   * exists only while it has waiting calls.
   */
  private readonly schedulers = new Map<string, BatchScheduler>();

  constructor(private readonly app: BatchParts) {}

  /** Waits until the call has joined a run, and resolves to the call's part of the results. */
  run(call: CallSpec, batch: BatchPart, options: ResolvedLockOptions): Promise<unknown> {
    const { executor, instrumentation } = this.app;
    const signal = waitSignalOf(call);
    const reports = executor.acquirer.report(call, options);
    const event = reports.at(0)?.event as LockEvent;
    const batched = new BatchedCall(batch, reports, signal);
    const settle = (refusal: unknown): Promise<unknown> => {
      const { part } = batched;
      if (part !== undefined) return this.hold(event, part);
      if (refusal instanceof LockBusyError) return executor.handleBusy(refusal, call, options);
      throw refusal;
    };
    const schedulerOf = (): BatchScheduler => this.schedulerOf(call, batch, options, event);
    const waiting =
      instrumentation === undefined
        ? schedulerOf().join(batched)
        : joinInstrumented(instrumentation, event, batched, schedulerOf);
    return waiting.then(settle, settle);
  }

  /**
   * Awaits a batched call's results inside the instrumentation's `hold()` hook. If the hook throws, the error is only logged. The batch
   * processes the call's items anyway, so the call must not fail.
   */
  private hold(event: LockEvent, part: () => Promise<unknown>): Promise<unknown> {
    const { instrumentation } = this.app;
    if (instrumentation === undefined) return part();
    return holdInstrumented(instrumentation, event, part, (error) => {
      const text = `hold() of the instrumentation can't refuse ${event.label}, whose batch has begun. Refuse it in wait().`;
      logFailure(this.logger, text, error);
      return part();
    });
  }

  private schedulerOf(
    call: CallSpec,
    batch: BatchPart,
    options: ResolvedLockOptions,
    event: LockEvent,
  ): BatchScheduler {
    const keys = call.keys.length === 1 ? call.keys : [...new Set(call.keys)].sort();
    const kind = kindOf(batch.method, batch.self, keys, batch.otherArgs);
    const known = this.schedulers.get(kind);
    if (known !== undefined) return known;
    const scheduler = new BatchScheduler(this.app, call, options, event, batch.method.maxItems, () =>
      this.schedulers.delete(kind),
    );
    this.schedulers.set(kind, scheduler);
    return scheduler;
  }
}

/**
 * Queues a call for a batch, inside the instrumentation's `wait()` hook. If the hook rejects or times out, the call is removed from the
 * queue, so that its items are not processed. Resolves to the error, or to undefined if the wait succeeded.
 */
async function joinInstrumented(
  instrumentation: LockInstrumentation,
  event: LockEvent,
  call: BatchedCall,
  schedulerOf: () => BatchScheduler,
): Promise<unknown> {
  let scheduler: BatchScheduler | undefined;
  let hasHookReturned = false;
  const join = (): Promise<void> =>
    hasHookReturned ? Promise.resolve() : markHandled((scheduler = schedulerOf()).join(call));
  let refusal: unknown;
  try {
    refusal = await instrumentation.wait<unknown>(event, join);
  } catch (error) {
    refusal = error;
  }
  hasHookReturned = true;
  if (call.part === undefined && !call.isRefused) {
    scheduler?.leave(call);
    call.refused(refusal);
  }
  return refusal;
}

/**
 * Does the I/O for one {@link BatchQueue}: requests the lock from the store, and starts the runs. All of that happens outside the callers'
 * async contexts.
 */
class BatchScheduler {
  private readonly queue: BatchQueue<BatchedCall>;
  /** Aborts the pending lock request when the last call has left the queue. */
  private controller: AbortController | undefined;
  private timer: NodeJS.Timeout | undefined;
  private isClosed = false;
  /**
   * After a restart, Redis grants no locks for a grace period. This is when that period ends, according to the store's last
   * `LockBusyError`. The errors that the queued calls get report the remaining time.
   */
  private graceEndsAt = 0;

  /**
   * Creates an empty queue for calls that may share a batch, and schedules the first request for their lock.
   *
   * @param call - any one of those calls. They all have the same keys and method name, which are read from this one.
   */
  constructor(
    private readonly app: BatchParts,
    private readonly call: CallSpec,
    private readonly options: ResolvedLockOptions,
    private readonly event: LockEvent,
    private readonly maxItems: number,
    private readonly onClose: () => void,
  ) {
    this.queue = new BatchQueue(maxItems, options.waitTime);
    this.scheduleRequest();
  }

  join(call: BatchedCall): Promise<void> {
    this.queue.add(call);
    return call.wait(() => this.leave(call));
  }

  leave(call: BatchedCall): void {
    this.queue.delete(call);
    this.closeIfEmpty();
  }

  private scheduleRequest(): void {
    startInEmptyContext(() => void this.requestLock());
  }

  private async requestLock(): Promise<void> {
    if (this.isClosed) return;
    const request = this.queue.request(performance.now());
    const { signal } = (this.controller = new AbortController());
    if (request.outlastsCalls) this.scheduleExpiry(request);
    let locked: LockedCall;
    try {
      const options = { ...this.options, waitTime: request.waitTime };
      locked = await this.app.executor.acquirer.takeUnreported(this.call, options, signal);
    } catch (error) {
      if (!this.isClosed) this.refused(request, error);
      return;
    }
    if (this.isClosed) await locked.finish(false).catch(() => undefined);
    else this.granted(locked);
  }

  private granted(locked: LockedCall): void {
    const { app } = this;
    const calls = this.queue.granted();
    const run = new SharedRun(calls);
    this.afterResponse();
    locked.markAcquired();
    // Each call of the run adds a listener to the lock's signals, and Node warns of more than ten listeners.
    for (const hold of locked.holds)
      if (hasLossListener(app.events, hold)) setMaxListeners(0, ...hold.signals);
    for (const call of calls) call.taken(locked.holds);
    locked.holds.forEach((hold, index) => {
      hold.listener = { ended: (failure) => calls.forEach((call) => call.ended(index, failure)) };
    });
    run.start((method) => app.executor.runAndRelease(locked, method, true));
  }

  private refused(request: StoreRequest, error: unknown): void {
    const isUnavailable = error instanceof LockUnavailableError;
    if (error instanceof LockBusyError)
      this.graceEndsAt = performance.now() + (error.remainingGracePeriod ?? 0);
    const calls =
      error instanceof LockShutdownError
        ? this.queue.take(() => true)
        : this.queue.refused(request, performance.now(), isUnavailable);
    for (const call of calls) call.stopListening();
    this.afterResponse();
    if (isUnavailable && this.options.whenUnavailable === 'run')
      for (const run of runsOf(calls, this.maxItems)) this.runWithoutLock(run, error);
    for (const [index, call] of calls.entries()) {
      // Each call's `LockBusyError` must report how long that call has waited. But one lock request was sent for all queued calls, and the
      // store's error reports the duration of that request. So a call that has waited for a different time gets a new error.
      const isOwn = !(error instanceof LockBusyError) || (index === 0 && !request.outlastsCalls);
      call.refused(isOwn ? error : this.busy(call, error));
    }
  }

  private runWithoutLock(calls: readonly BatchedCall[], error: LockUnavailableError): void {
    const run = new SharedRun(calls);
    const noLocks = this.app.executor.acquirer.withoutLocks(this.call, this.options, error);
    startInEmptyContext(() => run.start((method) => this.app.executor.runAndRelease(noLocks, method, true)));
  }

  /**
   * Called when the store has responded to the lock request for the queued calls. Schedules the next request, or closes the queue if it is
   * empty. This must run before any event listener or locked method does, because those may queue new calls.
   */
  private afterResponse(): void {
    clearTimeout(this.timer);
    this.controller = undefined;
    this.closeIfEmpty();
    if (!this.isClosed) this.scheduleRequest();
  }

  /**
   * Starts a timer that rejects each queued call when its own `waitTime` is over. All queued calls share one lock request, which may wait
   * longer than the older calls are allowed to.
   */
  private scheduleExpiry(request: StoreRequest): void {
    const { queue, controller } = this;
    const expire = (): void => {
      if (this.controller !== controller) return;
      const calls = queue.expired(request, performance.now());
      for (const call of calls) call.stopListening();
      if (queue.hasCallsBefore(request)) this.scheduleExpiry(request);
      this.closeIfEmpty();
      for (const call of calls) call.refused(this.busy(call));
    };
    // After a pause of the process, Node runs overdue timers before it reads the store's response, which may grant the lock. `setImmediate`
    // lets that response be read first, so that the calls don't time out needlessly.
    this.timer = setTimeout(() => setImmediate(expire), Math.max(0, queue.deadline - performance.now()));
  }

  private busy({ since }: BatchedCall, cause?: LockBusyError): LockBusyError {
    const { key, strategy } = cause ?? this.event;
    const grace = this.graceEndsAt - performance.now();
    return new LockBusyError({
      key,
      strategy,
      waited: performance.now() - since,
      holder: cause?.holder,
      remainingGracePeriod: grace > 0 ? grace : undefined,
      cause,
    });
  }

  private closeIfEmpty(): void {
    if (this.queue.length > 0 || this.isClosed) return;
    this.isClosed = true;
    this.onClose();
    clearTimeout(this.timer);
    this.controller?.abort();
  }
}
