/**
 * Shuts down the locks of an application gracefully. Locks work until Nest has closed the servers and workers, so that requests and jobs
 * can finish. Nest's hooks move the shutdown through its phases, and `takeSteps` lists what happens in each phase.
 *
 *     Nest                              phase       the library
 *     before all onModuleDestroy        retiring    begins no tick of a job and no leadership
 *     onModuleDestroy                               tells methods with @Leader to stop (`leader-method-runner.ts`)
 *     beforeApplicationShutdown         draining    gives waiters a second, and holders `shutdownTimeout`
 *     closes servers and consumers                  lets events wait; in-process events get only a second while a consumer is open
 *     before all onApplicationShutdown  events      lets events, late calls and follow-ups finish, while the databases are open
 *     onApplicationShutdown             closing     rejects new calls, ends the last locks, and closes the stores
 *
 * A **waiter** is a call that waits for a lock, and a **holder** has a lock. A **late call** begins after the draining has begun. An
 * **event** is a call of an event handler. The emitter doesn't send a rejected event again, so the shutdown lets events wait for half of
 * `shutdownTimeout`. A **follow-up** is the work of an `afterCommit()`.
 *
 * The steps count their waits on one clock, `waited`, which stands still while Nest or the application works. So the steps' time limits
 * don't add up, even if a store hangs. The longest shutdown is an event's wait and that event's run, and then a second each for late
 * calls, the records of jobs and the stores. That is 1.5 × `shutdownTimeout` + 3 s, if `shutdownTimeout` is at least 2 s. Follow-ups get
 * `shutdownTimeout`, as far as holders, events and late calls have left that time over.
 */
import { setMaxListeners } from 'node:events';
import { setTimeout as timer } from 'node:timers/promises';
import { withTimeout } from '../../utils/with-timeout.js';
import {
  LockBusyError,
  LockShutdownError,
  LockUnavailableError,
  shutdownError,
} from '../../contracts/lock-error.js';
import type { LockStrategyProvider } from '../execution/lock-strategy.provider.js';
import {
  SHUTDOWN_STEP_TIMEOUT_MS,
  type LockRequest,
  type StrategyLease,
} from '../../contracts/lock-strategy.js';
import type { FollowUps } from '../call-tree/after-commit-follow-ups.js';
import { currentFrame, heldKeys } from '../call-tree/frames.js';
import type { EventWaits } from '../features/events/event-waits.js';
import type { KeyRequest } from '../call/call-spec.js';
import type { CallList, TrackedLock, LockTracker } from '../diagnostics/lock-tracker.js';
import { abandonFollowUps, warnOfHolders, warnOfWaiters } from './shutdown-log.js';

const PHASES = ['running', 'retiring', 'draining', 'events', 'closing'] as const;
type Phase = (typeof PHASES)[number];

/** If no HTTP request is running, Nest closes its message consumers within this time. */
const CONSUMERS_CLOSE_MS = 250;

/** Follow-ups get `shutdownTimeout`, but at least this long. Tests shorten that option so that a forgotten lock doesn't delay their end. */
const MIN_FOLLOW_UP_WAIT_MS = 3_000;

const POLL_INTERVAL_MS = 20;

/** The real timer is saved at import, because the fake timers of `node:test` and Sinon replace the module's export. */
const realTimer = timer;

/** Sleeps until either real time or a test's fake time has passed, so that a shutdown under fake timers doesn't hang. */
const sleep = (ms: number): Promise<void> => Promise.race([realTimer(ms), timer(ms)]);

/** The parts that the shutdown must also stop in a Nest application. They are absent if the library is used through `createLocks()`. */
interface ApplicationParts {
  readonly jobs?: {
    /**
     * Stops this server from reserving further runs of scheduled jobs, so that other servers get them. Resolves when the runs that this
     * server has already reserved have begun.
     */
    endClaims(): Promise<void>;
    /** Writes the pending records of jobs, and waits for a second at most. */
    flush(): Promise<void>;
    /** Writes the pending records of scheduled jobs, and marks the runs that have not finished as interrupted. Waits a second at most. */
    close(): Promise<void>;
  };
  readonly transactions?: { close(): Promise<void> };
  readonly consumers?: { readonly isAnyOpen: boolean };
}

export class Shutdown {
  application: ApplicationParts = {};
  private phase: Phase = 'running';
  private readonly steps = this.takeSteps();
  /** Settles when the steps of the current phase have finished. */
  private progress: Promise<unknown> | undefined;
  /** The shutdown's clock: for how many milliseconds it has waited for calls and stores so far. */
  private waited = 0;
  private readonly retiring = new AbortController();
  private readonly draining = new AbortController();
  /** Aborts when the shutdown begins, after which this process must not become a leader. */
  readonly elections: AbortSignal = this.retiring.signal;
  /**
   * Aborts in Nest's `beforeApplicationShutdown`, when the library begins to wait for running calls. From then on, calls request their
   * locks through {@link acquireLate}.
   */
  readonly signal: AbortSignal = this.draining.signal;
  /**
   * The delay before a new call is rejected in the phase `closing`. All calls share one timer, because
   * overlapping timers would keep the process alive forever.
   */
  private refusalPause: Promise<void> | undefined;

  constructor(
    private readonly calls: LockTracker,
    private readonly strategies: LockStrategyProvider,
    private readonly events: EventWaits,
    private readonly followUps: FollowUps,
  ) {
    // Every leader adds a listener, and Node warns of more than ten.
    setMaxListeners(0, this.signal);
  }

  /** Whether the stores are closed, or about to be. */
  get isClosing(): boolean {
    return this.phase === 'closing';
  }

  /** Runs the shutdown up to the end of the given phase. Steps that have already run are not repeated. */
  async advanceTo(phase: Phase): Promise<void> {
    this.followUps.removeCurrent();
    while (this.progress !== undefined || PHASES.indexOf(this.phase) < PHASES.indexOf(phase)) {
      if (this.progress === undefined) this.phase = PHASES[PHASES.indexOf(this.phase) + 1];
      await (this.progress ??= this.steps.next().finally(() => (this.progress = undefined)));
    }
  }

  /** The whole shutdown. Each `yield` ends a phase, and lets Nest go on. */
  private async *takeSteps(): AsyncGenerator<void, void> {
    const { events, strategies, followUps } = this;
    const { waiting, holding } = this.calls;
    const { jobs, transactions, consumers } = this.application;
    const holderTime = strategies.shutdownTimeout;
    // During the shutdown, an event handler may wait this long for its lock, even if its `waitTime` is longer.
    const eventTime = Math.max(SHUTDOWN_STEP_TIMEOUT_MS, holderTime / 2);

    // The phase `retiring`. The application is about to close what its jobs and leaders need, so other
    // servers must take over.
    const claims = jobs?.endClaims();
    this.retiring.abort();
    yield;

    // The phase `draining`. Waiting events are not awaited yet, because a message consumer that is still open
    // would keep adding new ones.
    this.draining.abort();
    const drainingSince = performance.now();
    const hasOldWaiters = anyOf(waiting, isOrdinary);
    // After `eventTime`, the shutdown drops all events whose handlers still wait for a lock. An event that arrives just before that
    // deadline would hardly get to wait. So an event that arrives in the last second is treated as an ordinary call, which may wait a full
    // second.
    events.acceptsUntil = drainingSince + eventTime - SHUTDOWN_STEP_TIMEOUT_MS;
    const eventTimer = setTimeout(() => events.drop(), eventTime).unref();
    await this.waitFor(claims, SHUTDOWN_STEP_TIMEOUT_MS);
    await this.waitWhile(hasOldWaiters, SHUTDOWN_STEP_TIMEOUT_MS);
    // Rejects the calls that are still waiting for a lock. This is skipped if only event handlers wait, because `rejectWaiters` rejects
    // those too. They would retry, but lose their place in the store's queue.
    if (hasOldWaiters()) {
      warnOfWaiters(waiting, drainingSince);
      strategies.rejectWaiters();
    }
    // This server may have reserved the current run of some scheduled jobs. Waits until those runs have begun, because no other server will
    // do them.
    await this.waitFor(claims, holderTime);
    // Waits until the rejected calls have left the store's queue, and then until the running calls have released their locks.
    await this.waitWhile(anyOf(waiting, isOrdinary), holderTime);
    await this.waitWhile(anyOf(holding), holderTime);
    // Write the pending status records of scheduled jobs to the store now. The application may close the store's connection in its next
    // shutdown hook.
    await this.waitFor(jobs?.flush(), this.waited + SHUTDOWN_STEP_TIMEOUT_MS);
    // An HTTP request may be awaiting an `@OnEvent` handler that waits for a lock. Before Nest 12.7 (12.8 with a Socket.IO gateway), Nest
    // closes its message consumers only after the last request has ended. Meanwhile the consumers keep fetching messages that may be lost.
    // So while a consumer is open, drop each in-process event that has waited a second for its lock.
    const consumerTimer = setInterval(() => {
      if (consumers?.isAnyOpen === true)
        events.dropInProcessEvents(performance.now() - SHUTDOWN_STEP_TIMEOUT_MS);
    }, CONSUMERS_CLOSE_MS).unref();
    yield;

    // The phase `events`. Events have until `eventTime` to get their locks, and `holderTime` (the option
    // `shutdownTimeout`) more to run.
    clearInterval(consumerTimer);
    await this.waitWhile(() => events.backlog.size > 0, eventTime);
    clearTimeout(eventTimer);
    events.drop();
    await this.waitWhile(anyOf(waiting, isEvent), eventTime + holderTime);
    await this.waitWhile(anyOf(holding, isEvent), eventTime + holderTime);
    // The deadline for late calls. They get up to one more second, even if `shutdownTimeout` is used up
    // already.
    let lastCallsEnd = Math.max(holderTime, this.waited + Math.min(holderTime, SHUTDOWN_STEP_TIMEOUT_MS));
    const finishLateCalls = async (): Promise<void> => {
      await this.waitWhile(anyOf(waiting), lastCallsEnd);
      await this.waitWhile(
        anyOf(holding, ({ since }) => since > drainingSince),
        lastCallsEnd,
      );
    };
    const latestEnd = eventTime + holderTime + SHUTDOWN_STEP_TIMEOUT_MS;
    let followUpTime = Math.max(MIN_FOLLOW_UP_WAIT_MS, holderTime);
    const hasFollowUps = (): boolean => followUps.due.length > 0;
    // Waits for the last locked calls and follow-ups. This is a loop, because a follow-up may start a locked
    // call without awaiting it, and that call may register another follow-up.
    const finishLastWork = async (): Promise<void> => {
      await finishLateCalls();
      const began = this.waited;
      const until = Math.min(began + followUpTime, latestEnd);
      while (this.waited < until && hasFollowUps()) {
        await this.waitWhile(hasFollowUps, until);
        // The follow-ups may have called locked methods, so the shutdown waits for those calls too. It waits
        // until the follow-ups' deadline (`until`), or until `shutdownTimeout` is over if that is later.
        lastCallsEnd = Math.max(lastCallsEnd, until);
        await finishLateCalls();
      }
      followUpTime -= this.waited - began;
      abandonFollowUps(followUps);
    };
    await finishLastWork();
    yield;

    // The phase `closing`.
    await finishLastWork();
    warnOfHolders(holding);
    events.drops.close();
    await this.waitFor(jobs?.close(), this.waited + SHUTDOWN_STEP_TIMEOUT_MS);
    // Close the lock stores, and wait for that. If the shutdown has used up its time, the stores still get half a second. The other half of
    // the shutdown's last second is left for the application to close its own connection pools.
    const closed = strategies.close().finally(() => transactions?.close());
    await this.waitFor(
      closed,
      Math.max(
        eventTime + holderTime + 2 * SHUTDOWN_STEP_TIMEOUT_MS,
        this.waited + SHUTDOWN_STEP_TIMEOUT_MS / 2,
      ),
    );
  }

  /** Acquires the lock for a late call, which may wait for a second at most. */
  async acquireLate(
    { event, request }: KeyRequest,
    send: (request: LockRequest) => Promise<StrategyLease>,
  ): Promise<StrategyLease> {
    const refusal = shutdownError(event.key, event.strategy);
    if (this.isClosing && heldKeys(currentFrame()).length === 0) {
      // The call pauses before it fails. Otherwise a worker that still fetches jobs would fail its whole queue in a moment.
      this.refusalPause ??= sleep(SHUTDOWN_STEP_TIMEOUT_MS).finally(() => (this.refusalPause = undefined));
      await this.refusalPause;
      throw refusal;
    }
    const waitTime = Math.min(request.waitTime, SHUTDOWN_STEP_TIMEOUT_MS);
    const endsAt = performance.now() + waitTime;
    try {
      return await send({ ...request, waitTime }).catch((error: unknown) => {
        if (!(error instanceof LockShutdownError)) throw error;
        // Retries once after a `LockShutdownError`. The shutdown rejects all waiting calls at one point, in order to end the waits that
        // began before the shutdown. This call began later, so it may use the rest of its time.
        return send({ ...request, waitTime: Math.max(0, endsAt - performance.now()) });
      });
    } catch (error) {
      const isCutShort = error instanceof LockBusyError && waitTime < request.waitTime;
      // Throws a `LockShutdownError` instead of the original error in two cases:
      // - The wait timed out, but only because the shutdown had shortened it.
      // - The store is unavailable. Nest may just have closed the database, and `whenUnavailable: 'run'` must not run the method unlocked
      //   then.
      throw isCutShort || error instanceof LockUnavailableError ? refusal : error;
    }
  }

  /** Waits until the work is done, or until {@link waited} reaches `until`. */
  private async waitFor(work: Promise<unknown> | undefined, until: number): Promise<void> {
    const began = performance.now();
    if (work !== undefined) await withTimeout(Math.max(0, until - this.waited), work);
    this.waited += Math.max(0, performance.now() - began);
  }

  /** Waits until the condition is false, or until {@link waited} reaches `until`. */
  private async waitWhile(isAnyLeft: () => boolean, until: number): Promise<void> {
    while (this.waited < until && isAnyLeft()) {
      const began = performance.now();
      await sleep(POLL_INTERVAL_MS);
      // Each sleep counts for at least its nominal length, so that the loop ends even if a test has frozen the clock.
      this.waited += Math.max(POLL_INTERVAL_MS, performance.now() - began);
    }
  }
}

const isOrdinary = ({ keyRequest }: TrackedLock): boolean => keyRequest.wait === undefined;
const isEvent = ({ keyRequest }: TrackedLock): boolean => keyRequest.call.eventSource !== undefined;

/**
 * Returns a function that tells whether any of the calls now in the list is still in it, so that the shutdown can wait for them. The
 * function ignores calls that are added later, have lost their locks, or fail the filter `counts`.
 */
function anyOf(list: CallList, counts?: (call: TrackedLock) => boolean): () => boolean {
  const now = performance.now();
  return () => {
    // The list has the oldest call first, so the loop can stop at the first call that was added after `now`.
    for (let call = list.first; call !== undefined && call.since <= now; call = call.next) {
      if (!call.isLost && counts?.(call) !== false) return true;
    }
    return false;
  };
}
