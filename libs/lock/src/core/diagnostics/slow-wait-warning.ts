/**
 * Logs two warnings about slow locks:
 * - "has waited": a call has waited for half its `waitTime`. The warning names the holder and the length of
 *   the queue, and is logged at most once per 10 seconds for each method.
 * - "has had no query": the transaction of a lock's holder has sent no query for half the call's `waitTime`,
 *   which is called a **stall**. Logged once for each method, and never with `typeormTransactions()` or
 *   `typeormLock()`.
 *
 * Neither is logged if `waitTime` is below one second, or is `Infinity`.
 */
import { LOCK_DEFAULTS } from '../../contracts/options/lock-options.js';
import { LockError } from '../../contracts/lock-error.js';
import type { LockState, LockRequest } from '../../contracts/lock-strategy.js';
import { Logger } from '../../utils/logger.js';
import { startInEmptyContext } from '../../utils/empty-async-context.js';
import type { AcquiredLocks, CallList, TrackedLock } from './lock-tracker.js';
import { LogThrottle } from '../../utils/log-throttle.js';
import { adviceOnKeyless, adviceOnLease, adviceOnNesting, adviceOnPool, isNested } from './wait-advice.js';
import { type PooledStrategy } from '../../contracts/internal/strategy-capabilities.js';

const MIN_WAIT_TIME_MS = 1_000;

/** At most one warning per method in this time, so that a contended key can't fill the log (milliseconds). */
const WARNING_INTERVAL_MS = 10_000;

/** An event handler can wait for minutes, so its warning is repeated after this many milliseconds. */
const REPEAT_INTERVAL_MS = 60_000;

/** The time between two checks of the waiting calls. */
const POLL_INTERVAL_MS = 100;

/** If two checks are further apart than this, the extra time counts as a blocked event loop, and not as waiting for the lock. */
const MAX_POLL_GAP_MS = 300;

/** If the current holder has had the lock for less than this fraction of a call's wait, that holder is not the cause of the long wait. */
const NEW_HOLDER_SHARE = 0.1;

interface Contention {
  /** The lock's holders and waiters, as the store reports them. Undefined if the strategy can't tell, because it has no `inspect`. */
  readonly state: LockState | undefined;
  readonly queueLength: number;
  /** An upper bound for how many milliseconds the oldest holder has had the lock. Infinity if that is unknown. */
  readonly heldFor: number;
}

export class SlowWaitWarning {
  private readonly logger = new Logger('DistributedLock');
  private readonly throttle = new LogThrottle(WARNING_INTERVAL_MS);
  /** The methods that have had the warning about a stalled transaction. Each gets it only once, because the method may just be slow. */
  private readonly stalledMethods = new Set<string>();
  /** One timer checks all waits, because a timer per wait would cost each call more than everything else in this file. */
  private timer: NodeJS.Timeout | undefined;
  private checkedAt = 0;

  constructor(
    private readonly waiting: CallList,
    private readonly holding?: CallList,
    private readonly acquired?: AcquiredLocks,
  ) {}

  /** Starts the timer that checks the waiting calls, unless it runs already. */
  watch({ keyRequest: { request } }: TrackedLock): void {
    if (this.timer !== undefined || !isWorthWatching(request)) return;
    this.timer = setInterval(() => this.checkCalls(), POLL_INTERVAL_MS).unref();
  }

  private checkCalls(): void {
    const now = performance.now();
    let isNeeded = false;
    this.waiting.forEach((call) => {
      const { request } = call.keyRequest;
      if ((call.loggedAt !== 0 && !isPatient(call)) || !isWorthWatching(request)) return;
      isNeeded = true;
      call.blockedFor += Math.max(0, now - Math.max(this.checkedAt, call.startedAt) - MAX_POLL_GAP_MS);
      const slowAt = call.startedAt + call.blockedFor + slowAfter(call);
      if (now < (call.loggedAt === 0 ? slowAt : call.loggedAt + REPEAT_INTERVAL_MS)) return;
      call.loggedAt = now;
      void this.warn(call, now - call.startedAt);
    });
    this.checkedAt = now;
    this.holding?.forEach((call) => {
      const { request } = call.keyRequest;
      const transaction = call.hold?.transaction ?? call.hold?.lender?.transaction;
      const stalledFor = transaction?.stalledFor;
      if (call.isStallLogged || !isWorthWatching(request)) return;
      // Just after a call has got its lock, its transaction may not have begun yet. So the timer keeps
      // looking for a stall for one `waitTime` from then.
      isNeeded ||= now - call.takenAt < request.waitTime;
      if (stalledFor === undefined) return;
      isNeeded = true;
      call.isStallLogged = stalledFor >= slowAfter(call);
      if (call.isStallLogged) this.warnOfStall(call, stalledFor, transaction?.wording?.handle);
    });
    if (isNeeded) return;
    clearInterval(this.timer);
    this.timer = undefined;
  }

  private async warn(waiter: TrackedLock, waited: number): Promise<void> {
    const { keyRequest: call, frame, startedAt } = waiter;
    const { label, key, template } = call.event;
    if (!this.throttle.allows(label)) return;
    const strategy: PooledStrategy = call.strategy;
    const onOwnPool = strategy.adviceOnPool?.(key);
    const onPool = adviceOnPool(frame, startedAt) ?? onOwnPool ?? this.adviceOnHolders(waiter);
    const onLease = adviceOnLease(call, this.acquired);
    let details: string;
    try {
      const contention = this.contentionOf(waiter, await strategy.inspect?.(key));
      // A call that only lacks a connection is in no deadlock, because its lock has no other holder.
      const lacksOnlyConnection =
        onOwnPool !== undefined && (waiter.takenAt !== 0 || contention.state?.held === false);
      const onNesting = lacksOnlyConnection ? undefined : adviceOnNesting(waiter, contention.heldFor);
      const isMoving = waiter.takenAt !== 0 || contention.heldFor < waited * NEW_HOLDER_SHARE;
      const onKeyless = isMoving ? undefined : adviceOnKeyless(call, contention.state);
      const advice =
        contention.state?.holders.at(0)?.closedBy === 'gracePeriod'
          ? [
              'Redis has restarted or lost data, so no new call gets the lock during a grace period, in which an earlier ' +
                'holder may still be running. The grace period ends by itself, so you need not act.',
            ]
          : [onNesting, onPool ?? onKeyless ?? this.adviceFor(waiter, contention, waited), onLease];
      // If the call got the lock during `inspect`, the store would name the call itself as the holder, so the holder is left out.
      details = `${waiter.takenAt === 0 ? holderAndQueue(contention) : ''}. ${advice.filter(Boolean).join(' ')}`;
    } catch (error) {
      details = storeFailureText(error, key, template) + (onOwnPool === undefined ? '' : ` ${onPool}`);
    }
    // The warning shows the key's template if there is one, because keys can contain personal data.
    this.log(`${label} has waited ${(waited / 1_000).toFixed(1)} s for ${template ?? key}${details}`);
  }

  /**
   * Returns advice about the connection pool, if the pool is why this call has waited so long for its lock. That is assumed if the lock's
   * holders in this process spent most of their time waiting for a database connection.
   */
  private adviceOnHolders(waiter: TrackedLock): string | undefined {
    const { key, label } = waiter.keyRequest.event;
    const holds = waiter.template.past.all().filter((past) => past.key === key && past.to > waiter.startedAt);
    this.holding?.forEach(({ keyRequest, takenAt, work }) => {
      if (keyRequest.event.key === key && keyRequest.strategy === waiter.keyRequest.strategy)
        holds.push({ key, label, from: takenAt, to: performance.now(), poolWait: work?.poolWait });
    });
    let [held, waited] = [0, 0];
    for (const { from, to, poolWait } of holds) {
      held += to - from;
      if (poolWait !== undefined) waited += Math.min(to, poolWait.to) - poolWait.from;
    }
    return waited > held / 2 ? POOL_ADVICE : undefined;
  }

  /**
   * Completes the store's report of a lock's holders and waiters with what this process knows. The report is not enough: Redis counts
   * several calls of a process as one holder if they share one granted lock, and MariaDB doesn't say since when a lock is held.
   */
  private contentionOf({ keyRequest, history }: TrackedLock, state: LockState | undefined): Contention {
    const { key } = keyRequest.request;
    let ownWaiters = 0;
    this.waiting.forEach((other) => {
      if (other.keyRequest.request.key === key && other.keyRequest.strategy === keyRequest.strategy)
        ownWaiters += 1;
    });
    const since = state?.holders.at(0)?.since?.getTime() ?? -Infinity;
    const freedAt = history.contended.get(key)?.freedAt ?? -Infinity;
    return {
      state,
      queueLength: Math.max(state?.waiters.length ?? 0, ownWaiters),
      // The holder's start time (`since`) is by the store's clock, and is compared with the local clock. That is exact enough for a
      // warning.
      heldFor: Math.max(0, Math.min(Date.now() - since, performance.now() - freedAt)),
    };
  }

  /**
   * Chooses the general advice in the warning that a call has waited long for its lock, such as to move slow work out of the method.
   *
   * The advice names no cause, because a waiting call can't know why the lock's holder is slow. If the holder's own process sees a cause,
   * that process logs it: see {@link warnOfStall}.
   */
  private adviceFor(waiter: TrackedLock, { queueLength, heldFor }: Contention, waited: number): string {
    if (isPatient(waiter)) return EVENT_ADVICE;
    // The option `batch` exists only for decorated methods, which are the calls that have `args`. Nested calls never join a batch.
    const { args, batch } = waiter.keyRequest.call;
    const mayBatch = args !== undefined && batch === undefined && !isNested(waiter);
    return mayBatch && queueLength > 1 && heldFor < waited * NEW_HOLDER_SHARE ? BATCH_ADVICE : USUAL_ADVICE;
  }

  private warnOfStall(
    { keyRequest: { event } }: TrackedLock,
    stalledFor: number,
    handle = 'that transaction',
  ): void {
    if (this.stalledMethods.has(event.label)) return;
    this.stalledMethods.add(event.label);
    this.log(
      `${event.label} holds ${event.template ?? event.key}, and its transaction has had no query for ` +
        `${(stalledFor / 1_000).toFixed(1)} s. If it hangs, ${OWN_ROW}. Send that query through ${handle}. ` +
        'If it is in outsideLocks(), start it with afterCommit() instead. ' +
        "If it must also run after a rollback, send it from the method's caller, after the call, or don't await it.",
    );
  }

  /**
   * Logs in an empty async context. The shared timer has the context of the call that started it, and a request-aware logger would add that
   * call's request to the warnings about other calls.
   */
  private log(warning: string): void {
    startInEmptyContext(() => this.logger.warn(warning));
  }
}

/**
 * The likely cause of a stall: the method is waiting for itself. It has locked a row in the transaction, and
 * now queries that row outside the transaction.
 *
 * That happens with the plain client instead of `txHost.tx`, with a second client, or in `outsideLocks()`. A
 * method that is just slow gets the warning too, and needs no change.
 */
const OWN_ROW =
  'a likely cause is a query outside the transaction that waits for a row which its own caller has locked in that transaction';

const USUAL_ADVICE =
  'If such waits are usual, move slow work out of the locked method, or use a narrower key, such as one per row. ' +
  "To let calls fail sooner instead, lower waitTime, as in @DistributedLock(key, { waitTime: '500ms' }).";

const BATCH_ADVICE =
  'The lock has just changed hands, so the queue moves. If it is often this long, serve many calls in one run with the option batch ' +
  '(docs/guides/batches.md), or make the work shorter.';

const POOL_ADVICE =
  'Its holders spend most of their time waiting for a connection of the pool. Shorten the work that keeps the connections, or enlarge the pool.';

const EVENT_ADVICE =
  'It handles an event, so it waits up to ten minutes. If that is usual, make the work shorter, or fetch fewer events at once.';

function isPatient({ keyRequest }: TrackedLock): boolean {
  return keyRequest.wait?.isPatient === true;
}

/**
 * After how many milliseconds a wait for a lock gets a warning: half of the call's `waitTime`. For an event handler, half of the default
 * `waitTime` is used. Its own limit is ten minutes, and a warning after five minutes would be far too late.
 */
function slowAfter(call: TrackedLock): number {
  return (isPatient(call) ? LOCK_DEFAULTS.waitTime : call.keyRequest.request.waitTime) / 2;
}

function isWorthWatching({ waitTime }: LockRequest): boolean {
  return waitTime >= MIN_WAIT_TIME_MS && waitTime !== Infinity;
}

function holderAndQueue({ state, queueLength, heldFor }: Contention): string {
  if (state === undefined) return '';
  const [oldest, ...others] = state.holders;
  const duration = oldest?.since === undefined ? '' : ` for ${(heldFor / 1_000).toFixed(1)} s`;
  const holder =
    oldest === undefined || oldest.closedBy === 'gracePeriod' ? '' : `, held by ${oldest.name}${duration}`;
  const more = others.length === 0 ? '' : ` and ${others.length} more`;
  return `, ${queueLength} in the queue${holder}${more}`;
}

/**
 * The end of the warning if the store could not be inspected. It includes the reason, such as a wrong password, because the call may fail
 * only minutes later. Only the library's own errors are quoted, because other errors may contain secrets.
 */
function storeFailureText(error: unknown, key: string, template = key): string {
  const reason = error instanceof LockError ? ` ${error.message.replace(`"${key}"`, () => template)}` : '';
  return `. The lock store can't say who has the lock: it may be down.${reason}`;
}
