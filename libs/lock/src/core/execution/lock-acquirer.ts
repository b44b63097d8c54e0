/** The first half of a locked call: acquiring its locks. Read `take`, `takeAll` and `takeOne` of `LockAcquirer` first. */
import {
  LOCK_DEFAULTS,
  type LockDefaults,
  type LockOptions,
  type ResolvedLockOptions,
} from '../../contracts/options/lock-options.js';
import {
  LockBusyError,
  LockConfigurationError,
  LockError,
  setTotalWait,
} from '../../contracts/lock-error.js';
import { eventOf, type LockEvents, type LockInstrumentation } from '../../contracts/lock-events.js';
import type { LockStrategyProvider } from './lock-strategy.provider.js';
import {
  MIN_RESPONSE_TIME_MS,
  type LockRequest,
  type LockStrategy,
  type StrategyLease,
} from '../../contracts/lock-strategy.js';
import { Logger } from '../../utils/logger.js';
import { withLowerCaseUuids } from '../../contracts/keys/stored-key.js';
import type { FollowUps } from '../call-tree/after-commit-follow-ups.js';
import { runAsStoreRequest, runAt, runInside } from '../call-tree/frames.js';
import { Hold, type GrantedLock } from '../call-tree/hold.js';
import { lenderOf, acquireNested } from '../call-tree/reentrancy.js';
import { scopeAround } from '../call-tree/transaction-scope.js';
import { noteWait } from '../call-tree/wait-graph.js';
import { checkRowHold, keysToTake, namesRowIn, typedKeys, type CallKey } from '../call/call-keys.js';
import {
  alwaysTransaction,
  dataSourceOf,
  isNeedlessOptOut,
  type Coordinator,
} from '../call/transaction-port.js';
import { MaskedLossWarning } from '../diagnostics/masked-loss-warning.js';
import { waitInstrumented } from './instrumentation-calls.js';
import { KeyPrefetch } from './key-prefetch.js';
import { MultiKeyWaits } from './multi-key-waits.js';
import type { KeyRequest, CallSpec } from '../call/call-spec.js';
import { waitSignalOf } from '../context/request-abort-signal.js';
import type { LockOrderCheck } from '../diagnostics/lock-order-warning.js';
import { LockReporter } from '../diagnostics/lock-reporter.js';
import { LockedCall, type LockedCallParts } from './locked-call.js';
import { MissingRows } from '../call/missing-row-errors.js';
import type { TrackedLock, LockTracker } from '../diagnostics/lock-tracker.js';
import { SlowWaitWarning } from '../diagnostics/slow-wait-warning.js';
import { transactionsAround } from '../diagnostics/wait-advice.js';

/** Sends one request for a lock to its strategy. */
export type SendRequest = (request: LockRequest) => Promise<StrategyLease>;

/**
 * The two places where a feature, such as event handlers or the shutdown, can change how a call waits. `LockRuntime` implements this
 * interface, so that the acquirer imports none of those features.
 */
export interface WaitPolicy {
  /**
   * Called before a call requests its first lock. Returns undefined if the call may proceed at once. Otherwise the acquirer awaits the
   * promise, and then calls `delay` again.
   */
  delay(call: LockedCall): Promise<unknown> | undefined;
  /**
   * Gets one lock from its strategy by calling `send`. An implementation may change the request first, for example to shorten its wait, and
   * may send it again after a rejection.
   */
  request(keyRequest: KeyRequest, send: SendRequest): Promise<StrategyLease>;
}

/** The dependencies of a {@link LockAcquirer}. */
export interface LockAcquirerParts {
  readonly strategies: LockStrategyProvider;
  readonly events: LockEvents;
  readonly coordinator: Coordinator;
  readonly policy: WaitPolicy;
  readonly calls: LockTracker;
  readonly followUps: FollowUps;
  readonly defaults?: LockDefaults;
  readonly instrumentation?: LockInstrumentation;
  /** Warns of locks taken in opposite orders. Absent in production. */
  readonly order?: LockOrderCheck;
}

/**
 * Acquires the locks of one call, one after another. All calls sort their keys in the same way, so two calls
 * with several keys can't deadlock. Nested calls still can, and `LockOrderCheck` warns of that. A nested call
 * first tries to borrow each key from the calls and transactions around it. Parallel calls that borrow the
 * same lock run one at a time, so each waits for its **turn**.
 */
export class LockAcquirer {
  private readonly logger = new Logger('DistributedLock');
  private readonly callParts: LockedCallParts;
  private readonly slowWaitWarning: SlowWaitWarning;
  private readonly missingRows = new MissingRows();

  constructor(private readonly app: LockAcquirerParts) {
    const { calls, coordinator, followUps } = app;
    this.slowWaitWarning = new SlowWaitWarning(calls.waiting, calls.holding, calls.acquired);
    this.callParts = { coordinator, followUps, maskedLossWarning: new MaskedLossWarning() };
  }

  /** Acquires all locks of a call. If one lock can't be acquired, the earlier ones are released. */
  take(call: CallSpec, options: ResolvedLockOptions, isReleasedByCaller: boolean): Promise<LockedCall> {
    const locked = this.lockedCallOf(call, options, isReleasedByCaller);
    const later = this.app.policy.delay(locked);
    if (later !== undefined) return later.then(() => this.take(call, options, isReleasedByCaller));
    const signal = waitSignalOf(call);
    if (options.transaction !== false)
      locked.placeInPool = this.app.coordinator.placeInPool(dataSourceOf(options));
    if (locked.outer === undefined) return this.takeAll(call, locked, signal, true);
    return runInside(locked, () => this.takeAll(call, locked, signal, true));
  }

  /**
   * Acquires the locks for a batch, which is one run of a method that serves several waiting calls. Call `markAcquired()` on the result
   * once it is decided which calls are in the batch.
   *
   * This emits no lock events, because each waiting call emits its own: see {@link report}.
   *
   * An ordinary call lines up for a pooled database connection while it still waits for its locks. A batch doesn't, because calls that join
   * the batch late would then get a connection ahead of earlier queries.
   */
  takeUnreported(call: CallSpec, options: ResolvedLockOptions, signal: AbortSignal): Promise<LockedCall> {
    return this.takeAll(call, this.lockedCallOf(call, options, false), signal, false);
  }

  /** For a call with `batch`: reports that the call waits for each of its keys, without sending a request to the store. */
  report(call: CallSpec, options: ResolvedLockOptions): readonly LockReporter[] {
    const keys = keysToTake(options, typedKeys(call), this.namesRow);
    return keys.map((key) =>
      this.beginReport(
        this.app.calls.began(this.keyRequestOf(call, options, key, options.waitTime, undefined)),
        key,
      ),
    );
  }

  /** For `whenUnavailable: 'run'`: logs a warning, and returns a call that holds no lock. */
  withoutLocks({ label, template, keys }: CallSpec, options: ResolvedLockOptions, error: Error): LockedCall {
    this.logger.warn(`${label} runs WITHOUT its lock, as whenUnavailable: 'run' asks for. ${error.message}`);
    const noLocks = new LockedCall(label, template, keys, [], options, false, this.callParts);
    noLocks.markAcquired();
    return noLocks;
  }

  private lockedCallOf(
    call: CallSpec,
    options: ResolvedLockOptions,
    isReleasedByCaller: boolean,
  ): LockedCall {
    const typed = typedKeys(call);
    const keys = keysToTake(options, typed, this.namesRow);
    const locked = new LockedCall(
      call.label,
      call.template,
      typed,
      keys,
      options,
      isReleasedByCaller,
      this.callParts,
    );
    locked.args = call.args;
    locked.isLeader = call.isLeader;
    return locked;
  }

  private readonly namesRow = (options: LockOptions, key: string): boolean => {
    const { strategies } = this.app;
    return namesRowIn(strategies.get(strategies.nameFor(key, options.strategy)), key);
  };

  private async takeAll(
    call: CallSpec,
    locked: LockedCall,
    signal: AbortSignal | undefined,
    isReported: boolean,
  ): Promise<LockedCall> {
    const { options, holds, keysToTake: keys, outer } = locked;
    // Inside an open transaction, the call postpones the wait for a turn until it has all its keys.
    let hasPutOffTurn = false;
    const around = locked.outer === undefined ? undefined : scopeAround()?.transaction;
    let prefetch: KeyPrefetch | undefined;
    let later: MultiKeyWaits | undefined;
    // Notes the start time, so that a `LockBusyError` can report the total wait. This is skipped for a non-nested call with one key,
    // because the strategy already measures its single request.
    const beganAt = locked.outer === undefined && keys.length === 1 ? undefined : performance.now();
    try {
      if (around?.isEnding === true) await around.decided();
      if (locked.outer !== undefined || keys.length > 1) {
        const strategies = keys.map((key) => this.check(locked, key));
        prefetch = KeyPrefetch.of(locked, strategies);
        // `typeormLock()` can wait for all keys of a call in one request, and `MultiKeyWaits` tracks that wait. Event handlers
        // (`call.wait`) don't use this. They may wait minutes for one key, and would block their other keys all that time.
        if (keys.length > 1 && call.wait === undefined && options.waitTime > 0)
          later = MultiKeyWaits.of(locked, strategies, this.app.calls, (key) =>
            this.app.calls.began(this.keyRequestOf(call, options, key, options.waitTime, signal), outer),
          );
      }
      let { waitTime } = options;
      for (const key of keys) {
        const askedAt = keys.length === 1 ? 0 : performance.now();
        let keyRequest = this.keyRequestOf(call, options, key, waitTime, signal);
        if (waitTime < options.waitTime) keyRequest = markRemainingWait(keyRequest);
        if (key !== keys[0])
          keyRequest = { ...keyRequest, request: { ...keyRequest.request, arrivedAt: beganAt } };
        if (keyRequest.wait !== undefined && locked.transactionHolds.length > 0)
          keyRequest = withoutEventWait(keyRequest);
        if (prefetch !== undefined) keyRequest = { ...keyRequest, prefetch };
        if (key === later?.first) keyRequest = { ...keyRequest, request: { ...keyRequest.request, later } };
        const hold = await inTransactionsOf(locked.transactionHolds, () =>
          isReported
            ? this.takeOne(locked, key, keyRequest, later)
            : this.takeOneUnreported(locked, key, keyRequest, later),
        );
        locked.add(hold);
        if (keys.length > 1) waitTime = Math.max(0, waitTime - (performance.now() - askedAt));
        if (around?.isOpen === true) {
          hasPutOffTurn ||= hold.needsTurn;
        } else if (hasPutOffTurn) {
          // Release all keys and start again, to avoid a deadlock. While the surrounding transaction was
          // open, this call went on to its next key without waiting for its turn. That transaction has now
          // ended. A parallel call may be using this call's earlier key, and waiting for the key that this
          // call has just got.
          await Promise.all([locked.finish(false), locked.release()]);
          return await runAt(outer, () => this.take(call, options, locked.isReleasedByCaller));
        } else if (hold.needsTurn) {
          await hold.takeTurn();
        }
      }
      if (locked.needsTurns && !this.joinsTransaction(locked)) await locked.takeTurns();
    } catch (error) {
      if (beganAt !== undefined && error instanceof LockBusyError)
        setTotalWait(error, performance.now() - beganAt);
      prefetch?.end();
      await Promise.all([locked.finish(false), locked.release()]);
      throw this.missingRows.errorFor(call.label, error);
    }
    if (!isReported) return locked;
    locked.markAcquired();
    for (const hold of holds) reportOf(hold)?.listen();
    return locked;
  }

  /**
   * Validates one key before the call waits for any, so that a call that can never get its last lock fails at once. Returns the key's
   * strategy.
   */
  private check(locked: LockedCall, { key, typed }: CallKey): LockStrategy {
    const strategy = this.strategyOf(
      locked.label,
      locked.options,
      this.app.strategies.nameFor(typed, locked.options.strategy),
    );
    const lender = lenderOf(locked.outer, strategy, key);
    if (lender === undefined) return strategy;
    lender.checkReentry(locked.options.limit);
    // This call borrows its lock, and may first have to wait for its turn. A surrounding transaction must not
    // commit during that wait. So tell each one to delay its commit until this call has ended.
    for (let scope = scopeAround(); scope !== undefined; scope = scope.outer && scopeAround(scope.outer)) {
      if (scope.isEntry) scope.transaction.waitForRunningCalls();
    }
    return strategy;
  }

  /**
   * Whether the call will run in an outer transaction instead of beginning its own. Such a call must join the
   * transaction first, and only then wait for its turn. The opposite order would deadlock: see
   * {@link LockedCall}.
   */
  private joinsTransaction({ holds, options, isReleasedByCaller }: LockedCall): boolean {
    if (isReleasedByCaller) return false;
    if (holds.some((hold) => hold.granted.lease.transaction !== undefined))
      return !holds.some((hold) => hold.ownsTransaction);
    return options.transaction !== false && this.app.coordinator.isActive(dataSourceOf(options));
  }

  private async takeOne(
    locked: LockedCall,
    key: CallKey,
    keyRequest: KeyRequest,
    later: MultiKeyWaits | undefined,
  ): Promise<Hold> {
    if (lenderOf(locked.outer, keyRequest.strategy, key.key) !== undefined)
      return this.acquireInTree(locked, keyRequest, undefined);
    // `typeormLock()` may be able to join a transaction whose commit the library can't observe. So with that
    // strategy, such a call is rejected only later, once the lock is granted.
    const isInUnseen = this.isInUnseenTransaction(keyRequest);
    if (isInUnseen && keyRequest.strategy.locksInTransaction !== true)
      throw endsBeforeCommit(locked.label, key.typed);
    const report = this.beginReport(
      later?.resume(key) ?? this.app.calls.began(keyRequest, locked.outer),
      key,
    );
    try {
      const hold =
        locked.outer === undefined
          ? new Hold(grantedOf(keyRequest, await this.acquireFromStore(keyRequest, report)), locked)
          : await this.acquireInTree(locked, keyRequest, report);
      if (isInUnseen && hold.granted.lease.transaction?.isForeign !== true) {
        await hold.leave();
        throw endsBeforeCommit(locked.label, key.typed);
      }
      report.taken(hold);
      return hold;
    } catch (error) {
      this.app.order?.forget(locked.outer, key.key);
      const laterKey = later?.keyOf(error);
      const running = laterKey && later?.resume(laterKey);
      report.refused(
        withTypedKey(error, laterKey ?? key),
        locked.options.whenUnavailable === 'run',
        running && { key: laterKey, running },
      );
      throw error;
    }
  }

  private async takeOneUnreported(
    locked: LockedCall,
    key: CallKey,
    keyRequest: KeyRequest,
    later: MultiKeyWaits | undefined,
  ): Promise<Hold> {
    try {
      const lease = await this.app.policy.request(keyRequest, (request) => acquire(keyRequest, request));
      return new Hold(grantedOf(keyRequest, lease), locked);
    } catch (error) {
      throw withTypedKey(error, later?.keyOf(error) ?? key);
    }
  }

  private beginReport(running: TrackedLock, key: CallKey): LockReporter {
    const report = new LockReporter(this.app.events, this.app.calls, running, key);
    this.slowWaitWarning.watch(running);
    return report;
  }

  /**
   * Gets one lock for a nested call. Reuses the lock of a surrounding call or transaction, or else requests the lock from the store.
   *
   * @param report - emits the lock events. Undefined if an outer call holds the key, because reusing its lock emits no events.
   */
  private acquireInTree(
    locked: LockedCall,
    keyRequest: KeyRequest,
    report: LockReporter | undefined,
  ): Promise<Hold> {
    const { event, request, strategy } = keyRequest;
    const { key, waitTime, signal, limit } = request;
    const { order, events } = this.app;
    if (report !== undefined) order?.note(locked.outer, strategy, request, event.label);
    const askedAt = performance.now();
    // Tells the `acquireFromStore` callback below whether it is called at once or later. Later means that this call has first waited for a
    // parallel call with the same key, so only the rest of its `waitTime` is left.
    let isDelayed = false;
    const obtaining = acquireNested(locked.outer, {
      call: locked,
      strategy,
      limit,
      holdAtLeast: request.holdAtLeast,
      turn: {
        key,
        strategy: event.strategy,
        label: event.label,
        waitTime,
        signal,
        isHeldByCaller: report === undefined,
      },
      frame: locked.outer,
      ignoresLoss: locked.options.whenLost === 'ignore',
      releaseListener: {
        ended: (failure) =>
          failure && events.emit('releaseFailed', { ...(report?.event ?? event), ...failure }),
      },
      acquireFromStore: async () => {
        const left = Math.max(0, waitTime - Math.floor(performance.now() - askedAt));
        const transactions = transactionsAround(locked.outer);
        for (const transaction of transactions) transaction.noteWait();
        const forget =
          transactions.length === 0
            ? undefined
            : noteWait(locked.outer, { blockers: () => [], atStore: { key, askedAt, waitTime } });
        try {
          const isNested = transactions.length > 0 && strategy.locksInTransaction === true;
          const rest = {
            ...keyRequest,
            request: { ...request, waitTime: left, ...(isNested && { isNested }) },
          };
          const lease = await this.acquireFromStore(
            isDelayed && left < waitTime ? markRemainingWait(rest) : rest,
            report,
          );
          return grantedOf(keyRequest, lease);
        } finally {
          forget?.();
        }
      },
    });
    isDelayed = true;
    return obtaining;
  }

  private acquireFromStore(keyRequest: KeyRequest, report: LockReporter | undefined): Promise<StrategyLease> {
    const { instrumentation, policy } = this.app;
    const { later } = keyRequest.request;
    const send = (request: LockRequest): Promise<StrategyLease> =>
      instrumentation === undefined
        ? acquire(keyRequest, request)
        : waitInstrumented(instrumentation, report?.event ?? keyRequest.event, () =>
            acquire(keyRequest, request),
          );
    return later instanceof MultiKeyWaits && report !== undefined
      ? later.during(report.tracked, () => policy.request(keyRequest, send))
      : policy.request(keyRequest, send);
  }

  private keyRequestOf(
    call: CallSpec,
    options: ResolvedLockOptions,
    callKey: CallKey,
    waitTime: number,
    signal: AbortSignal | undefined,
  ): KeyRequest {
    const { key, typed } = callKey;
    const { holdAtMost, holdAtLeast, limit, strategy: requested, ttl: wanted } = options;
    const name = this.app.strategies.nameFor(typed, requested);
    const ttl = holdAtMost === undefined ? wanted : Math.max(MIN_TTL_MS, Math.min(wanted, holdAtMost));
    const request = { key, waitTime, ttl, holdAtLeast, limit, signal };
    const strategy = this.strategyOf(call.label, options, name);
    // Rejects `transaction: false` for `typeormLock()`, which always locks inside a transaction. There is one exception. If the module's
    // default is `transaction: 'otherDataSource'`, then `false` switches off only the transaction on that data source.
    if (
      strategy.locksInTransaction === true &&
      !call.isStream &&
      isNeedlessOptOut(call.options, this.app.defaults)
    )
      if (typeof this.app.defaults?.transaction !== 'string') throw alwaysTransaction(call.label);
    if (holdAtLeast > 0 && options.normalize) checkRowHold(call.label, strategy, typed);
    return {
      call,
      event: eventOf(call, key, name),
      request:
        holdAtLeast > 0 && call.hasFixedJobKeys === true ? { ...request, isFixedJobKey: true } : request,
      strategy,
      trace: this.app.instrumentation?.traceId?.(),
      wait: call.wait,
    };
  }

  /**
   * Returns the named strategy.
   *
   * @throws {LockConfigurationError} the call has `limit` or `shared`, and the strategy doesn't support them.
   */
  private strategyOf(label: string, options: ResolvedLockOptions, name: string): LockStrategy {
    const strategy = this.app.strategies.get(name);
    if (options.limit !== undefined && strategy.traits.limits !== true) throw limitsMissing(label, name);
    return strategy;
  }

  /**
   * Whether a call requests an exclusive lock inside a transaction whose commit the library can't observe, as
   * with `@Transactional()` above the lock decorator. The lock would then be released before the commit.
   * Always false if a test has replaced the strategy, because a test's transaction is never committed.
   */
  private isInUnseenTransaction({ request, strategy }: KeyRequest): boolean {
    const guardsRows = request.limit === undefined && strategy.isOfTest !== true;
    return guardsRows && this.app.coordinator.isActive() && scopeAround() === undefined;
  }
}

function endsBeforeCommit(label: string, key: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} is inside an open transaction, and would release its lock before the commit, so the next holder would read old data. ` +
      'Take the lock first: put @DistributedLock above @Transactional(), or replace both by @DistributedLock(key, { transaction: true }).',
    { key },
  );
}

function acquire({ strategy, prefetch }: KeyRequest, request: LockRequest): Promise<StrategyLease> {
  return runAsStoreRequest(() =>
    prefetch === undefined ? strategy.acquire(request) : prefetch.acquire(strategy, request),
  );
}

function grantedOf({ strategy, event, request }: KeyRequest, lease: StrategyLease): GrantedLock {
  return { key: request.key, lease, strategy, strategyName: event.strategy, limit: request.limit };
}

/**
 * Shortens an event handler's wait for a lock from minutes to that of an ordinary call. Used when the handler already holds a lock of
 * `typeormLock()`, because that lock occupies a database connection during the wait. After a timeout, the handler releases its locks and
 * starts again.
 */
function withoutEventWait(keyRequest: KeyRequest): KeyRequest {
  const { request, wait } = keyRequest;
  const waitTime =
    wait?.isPatient === true ? Math.min(request.waitTime, LOCK_DEFAULTS.waitTime) : request.waitTime;
  return { ...keyRequest, request: { ...request, waitTime }, wait: undefined };
}

function markRemainingWait(keyRequest: KeyRequest): KeyRequest {
  const { request } = keyRequest;
  return request.waitTime < MIN_RESPONSE_TIME_MS
    ? { ...keyRequest, request: { ...request, isRestOfWait: true } }
    : keyRequest;
}

function withTypedKey(error: unknown, { key, typed }: CallKey): unknown {
  const isOfKey =
    error instanceof LockError && (error.key === key || error.key === withLowerCaseUuids(typed));
  return isOfKey ? Object.assign(error, { key: typed }) : error;
}

function reportOf(hold: Hold | undefined): LockReporter | undefined {
  return hold?.listener instanceof LockReporter ? hold.listener : undefined;
}

/**
 * Runs work inside the database transactions that the given locks were taken in, as with `typeormLock()`. The call's further locks are then
 * taken in the same transactions.
 */
function inTransactionsOf<T>(holds: readonly Hold[], work: () => Promise<T>): Promise<T> {
  return holds.reduceRight<() => Promise<T>>((inner, { granted }) => {
    const { transaction } = granted.lease;
    return transaction === undefined ? inner : () => transaction.run(inner);
  }, work)();
}

/**
 * The error for `limit` or `shared` on a strategy that supports neither. The startup checks throw it too, unless the strategy depends on
 * the arguments of the call.
 */
export function limitsMissing(label: string, strategy: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} has limit or shared, and its strategy "${strategy}" lets one call at a time hold a lock. ` +
      'Use redisLock() or memoryLock() for it, or drop the option. memoryLock() holds in one process only.',
    { strategy },
  );
}

/** A short `holdAtMost` lowers the `ttl`, but not below this many milliseconds, because the lease would be renewed in a hot loop. */
const MIN_TTL_MS = 100;
