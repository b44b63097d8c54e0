/**
 * Keeps a process that has lost its database from taking locks. Each of its calls would hold a lock until its begin gives up, and so
 * stop the processes that still reach the database.
 *
 *     answering ── a begin gets no answer ──► silent: calls wait here, in one **line** per key, before they ask for their lock
 *         ▲                                     │
 *         └── a begin or a probe is answered ───┘   All waiting calls then ask for their locks, in order of arrival
 *
 * A **probe** is a `SELECT 1` outside any transaction. A call waits here for as long as it would have waited otherwise, because its
 * caller may need the remaining time to store a fallback:
 *
 * - The first call of a line would have got its locks. It probes, and waits for as long as a begin does.
 * - The calls behind it would have waited for one of those, so they wait for their own `waitTime`.
 * - A quick failure, such as a refused connection, counts as an answer, because it keeps no lock for long.
 */
import { AsyncResource } from 'node:async_hooks';
import { LockUnavailableError } from '../contracts/lock-error.js';
import type { LockRequest, StrategyLease } from '../contracts/lock-strategy.js';
import type { AskStore, Outage, WaitingCall } from '../contracts/outage.js';
import { isAnswerOfServer } from '../sql/failures.js';

/** A failure that comes sooner is a quick one. */
const MIN_SILENCE_MS = 1_000;

/** A shared probe is renewed this often, because its connection may be dead while a new one would work. */
const RENEWAL_MS = 1_000;

/** After this time, a patient event goes back to `EventLines`, which keeps it in order and lets it ask again. */
const MAX_EVENT_WAIT_MS = 1_000;

const CHECK_INTERVAL_MS = 50;

/** How a data layer asks whether its database answers. */
export interface Prober {
  /**
   * Whether all lines share a probe, which needs a connection beside the pool. Otherwise each line has its own, in place of its
   * call's BEGIN: a probe in the pool can't be ended, and that pool may lead to another database for each tenant.
   */
  readonly isShared: boolean;
  probe(signal: AbortSignal): Promise<unknown>;
}

interface Probe {
  readonly since: number;
  readonly controller: AbortController;
}

/** Whether one data source is silent, and the calls that wait for it. Times are of `performance.now()`. */
export class OutageWatch implements Outage {
  /** The last failure. Undefined while the database answers. */
  private silence: { readonly cause: unknown } | undefined;
  private answeredAt = -Infinity;
  /** In order of arrival. */
  private readonly waiters = new Set<Waiter>();
  /** The newest running probe of each line. A shared probe has no key. */
  private readonly probes = new Map<string | undefined, Probe>();
  /** An older shared probe. It outlasts the renewals, so that a slow login can finish. */
  private oldest: Probe | undefined;
  private timer: NodeJS.Timeout | undefined;

  constructor(
    readonly waitTime: number,
    private readonly prober: Prober,
  ) {}

  /** Undefined while the database answers. */
  get outage(): Outage | undefined {
    return this.silence && this;
  }

  /** A begin has failed. If another has succeeded meanwhile, the cause was a full pool or a single dead connection. */
  noteFailure(cause: unknown, since: number): void {
    if (this.answeredAt < since && this.isSilence(cause, since)) this.silence = { cause };
  }

  /** Ends the probes, and lets the waiting calls ask for their locks. */
  end(): void {
    this.answeredAt = performance.now();
    if (this.silence === undefined) return;
    this.silence = undefined;
    for (const probe of [this.oldest, ...this.probes.values()]) probe?.controller.abort();
    this.oldest = undefined;
    this.probes.clear();
    for (const waiter of this.waiters) waiter.pass();
    this.check();
  }

  askAfterwards(request: LockRequest, call: WaitingCall, ask: AskStore): Promise<StrategyLease> {
    const limit = request.isPatient === true ? MAX_EVENT_WAIT_MS : this.waitTime;
    const waiter = new Waiter(request, call, ask, limit, this.waiters);
    if (this.timer === undefined) this.check();
    return waiter.lease;
  }

  /** Ends the waits whose time is over, and lets the first call of each line probe. */
  private check(): void {
    clearTimeout(this.timer);
    const now = performance.now();
    const taken = new Set<string>();
    const lead = (waiter: Waiter): void => {
      for (const key of waiter.call.keys) taken.add(key);
      this.probeFor(waiter, now);
    };
    for (const waiter of this.waiters) {
      if (waiter.firstSince === undefined) continue;
      if (now >= waiter.firstSince + waiter.limit) waiter.giveUp(this.silence?.cause);
      if (this.waiters.has(waiter)) lead(waiter);
    }
    for (const waiter of this.waiters) {
      if (waiter.firstSince !== undefined) continue;
      if (!waiter.call.keys.some((key) => taken.has(key))) {
        waiter.firstSince = now;
        lead(waiter);
      } else if (now >= waiter.since + waiter.request.waitTime) {
        waiter.giveUp(this.silence?.cause);
      }
    }
    this.timer = this.waiters.size === 0 ? undefined : setTimeout(() => this.check(), CHECK_INTERVAL_MS);
  }

  private probeFor(waiter: Waiter, now: number): void {
    const { prober, probes } = this;
    const key = prober.isShared ? undefined : waiter.request.key;
    const last = probes.get(key);
    if (last !== undefined && now < last.since + (prober.isShared ? RENEWAL_MS : this.waitTime)) return;
    if (prober.isShared && this.oldest === undefined) this.oldest = last;
    else last?.controller.abort();
    const probe = { since: now, controller: new AbortController() };
    const { signal } = probe.controller;
    probes.set(key, probe);
    const onFailure = (cause: unknown): void => {
      if (signal.aborted) return;
      if (!this.isSilence(cause, now)) return this.end();
      this.silence = { cause };
      if (this.oldest === probe) this.oldest = undefined;
      else probes.delete(key);
      // The driver has a shorter limit of its own, which a begin would have met, too.
      for (const each of this.waiters) each.limit = Math.min(each.limit, performance.now() - now);
    };
    waiter.runInAsyncScope(async () => prober.probe(signal)).then(() => this.end(), onFailure);
  }

  private isSilence(cause: unknown, since: number): boolean {
    const isSlow = performance.now() - since >= Math.min(MIN_SILENCE_MS, this.waitTime / 2);
    return isSlow && !isAnswerOfServer(cause);
  }
}

/** One waiting call. It asks the store and probes in its own async context, which may name its tenant. */
class Waiter extends AsyncResource {
  readonly since = performance.now();
  readonly lease: Promise<StrategyLease>;
  /** When it became the first of its line. */
  firstSince: number | undefined;
  private settle!: (lease: Promise<StrategyLease>) => void;
  private asking: Promise<StrategyLease> | undefined;
  private hasAsked = false;
  private hasPassed = false;
  private readonly onAbort = (): void => this.fail(this.request.signal?.reason);

  /** @param limit - milliseconds that it waits as the first of its line */
  constructor(
    readonly request: LockRequest,
    readonly call: WaitingCall,
    private readonly ask: AskStore,
    public limit: number,
    private readonly waiters: Set<Waiter>,
  ) {
    super('DistributedLockOutage');
    this.lease = new Promise((resolve) => (this.settle = resolve));
    waiters.add(this);
    if (request.signal?.aborted === true) this.onAbort();
    else request.signal?.addEventListener('abort', this.onAbort);
  }

  pass(): void {
    this.hasPassed = true;
    this.leaveWith(() => this.asking ?? this.askFor(this.request.waitTime));
  }

  /**
   * Fails, unless some of its `waitTime` is left. Then it asks for its lock once, because the database may be back before another
   * holder has finished. If the lock comes first, it releases that at once, and gives the database as long as the lock has taken.
   */
  giveUp(cause: unknown): void {
    if (this.asking !== undefined) return;
    const { key, waitTime, isPatient } = this.request;
    const waited = performance.now() - this.since;
    const error = new LockUnavailableError(
      `the database of its transaction has not answered within ${Math.round(waited)} ms, so the method did not run. Check that ` +
        'this process reaches the database, and has a large enough pool.',
      { key, strategy: this.call.strategy, cause },
    );
    if (isPatient === true || this.hasAsked || waited >= waitTime) return this.fail(error);
    const release = async (lease: StrategyLease): Promise<void> => {
      if (this.hasPassed) return;
      this.asking = undefined;
      this.firstSince = performance.now();
      this.limit = Math.min(this.limit, this.firstSince - this.since - waited);
      // After a failed release, the lock expires by itself.
      await lease.release().catch(() => undefined);
    };
    this.hasAsked = true;
    this.asking = this.askFor(Math.ceil(waitTime - waited));
    this.asking.then(release).catch((refusal: unknown) => this.fail(refusal));
  }

  private askFor(waitTime: number): Promise<StrategyLease> {
    return this.runInAsyncScope(async () => this.ask({ ...this.request, waitTime }));
  }

  private fail(error: unknown): void {
    this.leaveWith(() => Promise.reject(error));
  }

  private leaveWith(outcome: () => Promise<StrategyLease>): void {
    this.request.signal?.removeEventListener('abort', this.onAbort);
    if (this.waiters.delete(this)) this.settle(outcome());
  }
}
