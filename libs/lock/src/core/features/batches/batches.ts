import { setMaxListeners } from 'node:events';
import type { ResolvedLockOptions } from '../../../contracts/options/lock-options.js';
import { LockBusyError, LockShutdownError, LockUnavailableError } from '../../../contracts/lock-error.js';
import type { LockEvent, LockEvents, LockInstrumentation } from '../../../contracts/lock-events.js';
import { logFailure } from '../../../utils/log-failure.js';
import { Logger } from '../../../utils/logger.js';
import { handled, holdThrough } from '../../execution/instrumentation-calls.js';
import type { BatchPart, CallSpec } from '../../call/call-spec.js';
import { waitSignalOf } from '../../context/wait-signal.js';
import type { LockExecutor } from '../../execution/lock-executor.js';
import type { LockedCall } from '../../execution/locked-call.js';
import { isLossHeard } from '../../diagnostics/lock-reporter.js';
import { BatchQueue, kindOf, runsOf, type StoreRequest } from './batch-queue.js';
import { BatchedCall, SharedRun } from './batched-call.js';
import { startInEmptyContext } from '../../../utils/empty-context.js';

/** What {@link Batches} work with. */
export interface BatchParts {
  readonly executor: LockExecutor;
  readonly events: LockEvents;
  readonly instrumentation: LockInstrumentation | undefined;
}

/**
 * The waiting calls of the methods with `batch`. `batch-queue.ts` has the rules.
 *
 * A run is one call for `holdAtLeast`, `holdAtMost`, `limit` and `TestLocks.log`, because the run takes the lock, and not its callers.
 */
export class Batches {
  private readonly logger = new Logger('DistributedLock');
  /** By their kind. A line exists only while it has calls. */
  private readonly lines = new Map<string, Line>();

  constructor(private readonly app: BatchParts) {}

  /** Waits until the call is in a run, and resolves to its part of the results. */
  run(call: CallSpec, batch: BatchPart, options: ResolvedLockOptions): Promise<unknown> {
    const { executor, instrumentation } = this.app;
    const signal = waitSignalOf(call);
    const reports = executor.acquirer.report(call, options);
    const event = reports.at(0)?.event as LockEvent;
    const batched = new BatchedCall(batch, reports, signal);
    const answer = (refusal: unknown): Promise<unknown> => {
      const { part } = batched;
      if (part !== undefined) return this.hold(event, part);
      if (refusal instanceof LockBusyError) return executor.answerBusy(refusal, call, options);
      throw refusal;
    };
    const lineOf = (): Line => this.lineOf(call, batch, options, event);
    const waiting =
      instrumentation === undefined
        ? lineOf().join(batched)
        : joinThrough(instrumentation, event, batched, lineOf);
    return waiting.then(answer, answer);
  }

  /** The shared run has the call's items already, so its caller must not be told that they were refused. */
  private hold(event: LockEvent, part: () => Promise<unknown>): Promise<unknown> {
    const { instrumentation } = this.app;
    if (instrumentation === undefined) return part();
    return holdThrough(instrumentation, event, part, (error) => {
      const text = `hold() of the instrumentation can't refuse ${event.label}, whose batch has begun. Refuse it in wait().`;
      logFailure(this.logger, text, error);
      return part();
    });
  }

  private lineOf(call: CallSpec, batch: BatchPart, options: ResolvedLockOptions, event: LockEvent): Line {
    const keys = call.keys.length === 1 ? call.keys : [...new Set(call.keys)].sort();
    const kind = kindOf(batch.method, batch.self, keys, batch.others);
    const known = this.lines.get(kind);
    if (known !== undefined) return known;
    const line = new Line(this.app, call, options, event, batch.method.maxItems, () =>
      this.lines.delete(kind),
    );
    this.lines.set(kind, line);
    return line;
  }
}

/** A call that the instrumentation refuses or times out leaves its line, so that its items don't run. Resolves to the refusal, if there is one. */
async function joinThrough(
  instrumentation: LockInstrumentation,
  event: LockEvent,
  call: BatchedCall,
  lineOf: () => Line,
): Promise<unknown> {
  let line: Line | undefined;
  let isAnswered = false;
  const join = (): Promise<void> => (isAnswered ? Promise.resolve() : handled((line = lineOf()).join(call)));
  let refusal: unknown;
  try {
    refusal = await instrumentation.wait<unknown>(event, join);
  } catch (error) {
    refusal = error;
  }
  isAnswered = true;
  if (call.part === undefined && !call.isRefused) {
    line?.leave(call);
    call.refused(refusal);
  }
  return refusal;
}

/** A {@link BatchQueue} at work: asks the store, and starts the runs. All of that happens in no caller's async context. */
class Line {
  private readonly queue: BatchQueue<BatchedCall>;
  /** Aborts the request when the last call has left. */
  private controller: AbortController | undefined;
  private timer: NodeJS.Timeout | undefined;
  private isClosed = false;
  /** The end of the grace period that the store's last refusal has named. */
  private graceEndsAt = 0;

  /** @param call - any of its calls, for the keys and the label */
  constructor(
    private readonly app: BatchParts,
    private readonly call: CallSpec,
    private readonly options: ResolvedLockOptions,
    private readonly event: LockEvent,
    private readonly maxItems: number,
    private readonly onClose: () => void,
  ) {
    this.queue = new BatchQueue(maxItems, options.waitTime);
    this.askAgain();
  }

  join(call: BatchedCall): Promise<void> {
    this.queue.add(call);
    return call.wait(() => this.leave(call));
  }

  leave(call: BatchedCall): void {
    this.queue.delete(call);
    this.closeIfEmpty();
  }

  private askAgain(): void {
    startInEmptyContext(() => void this.ask());
  }

  private async ask(): Promise<void> {
    if (this.isClosed) return;
    const request = this.queue.request(performance.now());
    const { signal } = (this.controller = new AbortController());
    if (request.outlastsCalls) this.watchTime(request);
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
    this.answered();
    locked.markAcquired();
    // Each call listens, and Node warns of more than ten listeners.
    for (const hold of locked.holds) if (isLossHeard(app.events, hold)) setMaxListeners(0, ...hold.signals);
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
    this.answered();
    if (isUnavailable && this.options.whenUnavailable === 'run')
      for (const run of runsOf(calls, this.maxItems)) this.runWithoutLock(run, error);
    for (const [index, call] of calls.entries()) {
      // The store's error tells how long the request has waited.
      const isOwn = !(error instanceof LockBusyError) || (index === 0 && !request.outlastsCalls);
      call.refused(isOwn ? error : this.busy(call, error));
    }
  }

  private runWithoutLock(calls: readonly BatchedCall[], error: LockUnavailableError): void {
    const run = new SharedRun(calls);
    const noLocks = this.app.executor.acquirer.withoutLocks(this.call, this.options, error);
    startInEmptyContext(() => run.start((method) => this.app.executor.runAndRelease(noLocks, method, true)));
  }

  /** Goes on before any listener or method runs, because they may make new calls. */
  private answered(): void {
    clearTimeout(this.timer);
    this.controller = undefined;
    this.closeIfEmpty();
    if (!this.isClosed) this.askAgain();
  }

  /** Refuses the calls that a request outlasts, each at the end of its own `waitTime`. */
  private watchTime(request: StoreRequest): void {
    const { queue, controller } = this;
    const expire = (): void => {
      if (this.controller !== controller) return;
      const calls = queue.expired(request, performance.now());
      for (const call of calls) call.stopListening();
      if (queue.hasCallsBefore(request)) this.watchTime(request);
      this.closeIfEmpty();
      for (const call of calls) call.refused(this.busy(call));
    };
    // After a pause of the process, Node runs timers before it reads a grant that has arrived.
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
