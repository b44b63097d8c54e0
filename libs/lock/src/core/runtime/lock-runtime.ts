import type { LockDefaults, ResolvedLockOptions } from '../../contracts/options/lock-options.js';
import type { StrategyLease } from '../../contracts/lock-strategy.js';
import { OBSERVE, type LockObserver } from '../../contracts/internal/running-locks.js';
import { FollowUps } from '../call-tree/after-commit-follow-ups.js';
import { activeFrame, nodesOf, type TreeNode } from '../call-tree/frames.js';
import { isManualNode, manualNodesAround } from '../call-tree/manual-transactions.js';
import { Batches } from '../features/batches/batches.js';
import { typedKeys } from '../call/call-keys.js';
import { ServiceOptionChecks } from './service-option-checks.js';
import { dataSourceOf } from '../call/transaction-port.js';
import { EventWaits } from '../features/events/event-waits.js';
import type { SendRequest, WaitPolicy } from '../execution/lock-acquirer.js';
import type { KeyRequest, CallSpec } from '../call/call-spec.js';
import { LockExecutor, type LockExecutorParts } from '../execution/lock-executor.js';
import type { LockedCall } from '../execution/locked-call.js';
import { LockTracker } from '../diagnostics/lock-tracker.js';
import { waitForSender } from '../features/events/listener-delay.js';
import { Shutdown } from './shutdown.js';

/** The dependencies of a {@link LockRuntime}. */
export type LockRuntimeParts = Omit<LockExecutorParts, 'calls' | 'followUps' | 'policy'>;

/**
 * Builds the parts that run the locked calls of one application, and connects the features to the main path:
 *
 *     a call ─► EventWaits ─────► Batches ──────► LockExecutor ─► LockAcquirer ─► WaitPolicy ─► the strategy
 *               only for an       only with
 *               event handler     `batch`
 *
 * The executor and the acquirer are the main path. They import no feature, so they can be read first. A feature either wraps the
 * executor, which `run` decides, or changes how a call waits, through `delay` and `request` of {@link WaitPolicy}.
 */
export class LockRuntime implements WaitPolicy {
  readonly defaults: LockDefaults | undefined;
  /** The calls of this application that wait for or hold a lock, and their recent history. */
  readonly calls = new LockTracker();
  /** The unfinished work of `afterCommit()` in the calls of this application. */
  readonly followUps = new FollowUps();
  readonly executor: LockExecutor;
  readonly shutdown: Shutdown;
  readonly optionChecks: ServiceOptionChecks;
  private readonly eventWaits: EventWaits;
  private readonly batches: Batches;

  constructor(private readonly app: LockRuntimeParts) {
    const { calls, followUps } = this;
    const { strategies, events, defaults, coordinator, instrumentation } = app;
    this.defaults = defaults;
    this.executor = new LockExecutor({ ...app, calls, followUps, policy: this });
    this.eventWaits = new EventWaits(strategies, defaults);
    this.batches = new Batches({ executor: this.executor, events, instrumentation });
    this.shutdown = new Shutdown(calls, strategies, this.eventWaits, followUps);
    this.optionChecks = new ServiceOptionChecks(defaults, this.executor.isTransactional, coordinator);
    const observer: LockObserver | undefined = instrumentation;
    observer?.[OBSERVE]?.(calls);
  }

  /**
   * Runs one call of a locked method. It is an arrow function, so that it can be called without its object. `@nestjs/observe` wraps this
   * provider in a proxy, which would add spans to every locked call.
   */
  readonly run = <T>(call: CallSpec, work: () => Promise<T>): Promise<T> =>
    call.eventSource === undefined ? this.runOnce(call, work) : this.runEvent(call, work);

  /**
   * Runs a locked call once, without the retries that event handlers get. A call with the option `batch` joins a batch, unless it is inside
   * another lock or a transaction. This method is not async, because that would cost each waiting call several promises.
   */
  private runOnce<T>(call: CallSpec, work: () => Promise<T>): Promise<T> {
    const { executor } = this;
    if (call.batch === undefined) return executor.run(call, work);
    const refusal = executor.loadShedder.refusalOf(call);
    if (refusal !== undefined) return Promise.reject(refusal);
    const options = executor.optionsOf(call);
    if (!this.isOutermost(call, options)) return executor.run(call, work);
    return this.batches.run(call, call.batch, options) as Promise<T>;
  }

  /** Runs the call of an event handler. An emitter doesn't send a rejected event again, so `EventWaits` may make several attempts. */
  private async runEvent<T>(call: CallSpec, work: () => Promise<T>): Promise<T> {
    const options = this.executor.optionsOf(call);
    // Called only to validate the keys. An invalid key must throw here, before `EventWaits` uses it to choose a strategy.
    typedKeys(call);
    return this.eventWaits.run(call, {
      // Only an event handler outside all locks and transactions may wait minutes for its lock. A transaction of `startTransaction()` rules
      // that out even if it has no locks, because it occupies a database connection.
      isOutermost: () =>
        this.isOutermost(call, options) &&
        !manualNodesAround(activeFrame()).some(({ isCertain }) => isCertain),
      attempt: (attempt, onBegin) => {
        const begin = (): Promise<T> => {
          onBegin();
          return work();
        };
        const { batch } = attempt;
        if (batch === undefined) return this.runOnce(attempt, begin);
        const beginBatch = (): void => {
          onBegin();
          batch.onBegin?.();
        };
        return this.runOnce({ ...attempt, batch: { ...batch, onBegin: beginBatch } }, begin);
      },
    });
  }

  /** Whether a call is outside all locks and transactions. A transaction of `startTransaction()` is ignored as long as it has no lock. */
  private isOutermost(call: CallSpec, options: ResolvedLockOptions): boolean {
    const { coordinator } = this.app;
    const isInside = (node: TreeNode): boolean =>
      isManualNode(node) ? node.transaction.hasLocks : node.kind !== 'request';
    if (nodesOf(activeFrame()).some(isInside)) return false;
    return !(
      coordinator.isGivenTransaction(call) ||
      coordinator.isActive() ||
      coordinator.isActive(dataSourceOf(options))
    );
  }

  /** If a locked method emits an event whose listener needs the same key, the listener waits until that method has ended. */
  delay(call: LockedCall): Promise<unknown> | undefined {
    const { strategies, coordinator } = this.app;
    const { strategy } = call.options;
    return waitForSender(call, (key) => strategies.get(strategies.nameFor(key, strategy)), coordinator);
  }

  /**
   * Requests one lock from its strategy. Three kinds of calls are special:
   * - An event handler waits longer than other calls, and retries: see `EventWaits`.
   * - During the shutdown, any other call gets a shorter wait.
   * - A scheduled job may retry if this server has reserved its current run, because no other server will do that run.
   */
  request(keyRequest: KeyRequest, send: SendRequest): Promise<StrategyLease> {
    if (keyRequest.wait !== undefined) return this.eventWaits.acquire(keyRequest.wait, keyRequest, send);
    const acquiring = this.shutdown.signal.aborted
      ? this.shutdown.acquireLate(keyRequest, send)
      : send(keyRequest.request);
    const { retriesAfter } = keyRequest.call;
    if (retriesAfter === undefined) return acquiring;
    return acquiring.catch(async (refusal: unknown) => {
      if (await retriesAfter(refusal)) return this.request(keyRequest, send);
      throw refusal;
    });
  }
}
