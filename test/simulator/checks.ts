import { Inspection, INSPECTION_PAUSE, isOf } from './inspection';
import { YOUTH, type Settings } from './plan';
import type { Call, Lock, Process } from './process';
import { timeOf, type Server, type Slot } from './server';
import type { World } from './world';

/** A promise that the lock broke. */
export class BrokenPromise extends Error {}

/** Milliseconds that timers and packets may take in addition. */
const SLACK = 50;

/** Redis lost data, or an operator took the lock away. */
interface Loss {
  readonly kind: 'restart' | 'flush' | 'fail-over' | 'force';
  readonly at: number;
  /** Whether Redis still has all leases that calls rely on, because `replicas` has confirmed each. */
  readonly keepsLeases?: boolean;
}

interface WastedGrant {
  readonly token: number;
  readonly seenAt: number;
  readonly endsAt: number;
}

/** The state of one lock, over all processes. */
export class LockRecord {
  readonly inspection: Inspection;
  readonly waiting = new Set<Call>();
  readonly holding = new Set<Call>();
  readonly losses: Loss[] = [];
  /** The calls with the highest tokens: of all calls, and of those with limit 1. */
  newest: Call | undefined;
  newestAlone: Call | undefined;
  /** When a call last stopped holding it. */
  freeSince = 0;
  /** When a call last stopped waiting. */
  movedAt = 0;
  /** Calls that got it with `holdAtLeast`. Data loss ends that for other processes. */
  closing: readonly Call[] = [];
  /** The latest `holdAtLeast` of any holder. Its own process respects it even after data loss. */
  keptUntil = 0;
  longestLease = 0;
  /** Grants to silent processes, one after another. */
  readonly wasted = new Map<Process, WastedGrant[]>();
  /** When Redis last ran a command of each process. Even a late command makes a process look alive. */
  readonly heardAt = new Map<Process, number>();
  troubledAt = -Infinity;
  /** When a call last failed as unavailable. Redis may have granted it the lock nevertheless. */
  unavailableAt = -Infinity;
  /** How many calls of each process have stopped waiting. */
  readonly stopped = new Map<Process, number>();
  /** When a call of each process ended last. */
  readonly endedAt = new Map<Process, number>();
  /** The leases that ended calls have asked for, by process id, each with the time until which a grant may be for such a call. */
  private readonly pastLeases = new Map<string, Map<number, number>>();

  constructor(state: string) {
    this.inspection = new Inspection(state, this);
  }

  closedUntil(): number {
    return Math.max(0, ...this.closing.map(({ closedUntil }) => closedUntil));
  }

  /** The longest lease that the calls of a process have asked for, except those that were over before `since`. */
  askedBy(id: string, since: number): number {
    const running = [...this.waiting, ...this.holding].filter(({ lock }) => lock.process.id === id);
    const past = [...(this.pastLeases.get(id) ?? [])].filter(([, until]) => until >= since);
    return Math.max(0, ...running.map(({ askedLease }) => askedLease), ...past.map(([lease]) => lease));
  }

  /** A call stops waiting. */
  stopsWaiting(call: Call): void {
    const { process } = call.lock;
    this.movedAt = process.world.now;
    if (this.waiting.delete(call)) this.stopped.set(process, (this.stopped.get(process) ?? 0) + 1);
  }

  /** A call ends. Later calls may have failed as busy because of it. */
  ends(call: Call, now: number): void {
    const { process } = call.lock;
    const leases = this.pastLeases.get(process.id) ?? new Map<number, number>();
    this.pastLeases.set(process.id, leases.set(call.askedLease, now + call.holdAtLeast + SLACK));
    this.endedAt.set(process, now);
    for (const other of this.waiting) if (!other.waits) other.hadRival ||= isRival(call, other);
  }
}

/** Whether a call may fail as busy because of another one. */
function isRival(other: Call, call: Call): boolean {
  return other !== call && (other.lock.process !== call.lock.process || other.number < call.number);
}

/** All limits follow this rule: there are never more holders than each of them accepts. */
function mayShare(calls: readonly Call[]): boolean {
  return calls.every(({ limit }) => calls.length <= limit);
}

/** Watches every lock, and throws a {@link BrokenPromise}. */
export class Checks {
  grants = 0;
  calls = 0;
  /** Non-waiting calls that got the lock, though a connection ended meanwhile. */
  retries = 0;
  /** Pairs of holders that data loss allows. */
  excused = 0;
  /** Commands, except renewals and sweeps, whose number depends on the time. */
  private news = 0;
  /** Calls whose release is not answered yet. */
  private readonly releasing = new Set<Call>();
  private readonly extending = new Set<Call>();
  private readonly records = new Map<string, LockRecord>();

  constructor(
    private readonly world: World,
    private readonly settings: Settings,
    private readonly processes: readonly Process[],
    private readonly servers: readonly Server[],
    private readonly slots: ReadonlyMap<string, Slot>,
  ) {}

  fail(text: string): never {
    throw new BrokenPromise(text);
  }

  nextCall(): number {
    return (this.calls += 1);
  }

  // What happens to calls.

  asked(call: Call): void {
    const record = this.recordOf(call);
    const { ttl, holdAtLeast } = call;
    record.waiting.add(call);
    record.longestLease = Math.max(
      record.longestLease,
      ttl,
      holdAtLeast * 1.02 + 510,
      call.plan.extend * 1.02,
    );
  }

  /** A process sends its waiters to Redis. */
  told(process: Process, state: string, script: string, args: readonly string[]): void {
    if (script !== 'sync') return;
    const [requests = '', , releases, cancels] = args;
    if (releases || cancels || /:0(,|$)/.test(requests)) this.news += 1;
    if (requests[32]?.toUpperCase() !== 'W' || requests.length === 33) return;
    for (const call of this.recordAt(state).waiting) {
      if (call.lock.process !== process || call.queuedAt !== Infinity) continue;
      // The first time: a later command to the same lock need not be about this call.
      call.toldAt = Math.min(call.toldAt, this.world.now);
      call.toldBy = args;
    }
  }

  /** Redis has run a command of a process. */
  arrived(process: Process, state: string): void {
    this.recordAt(state).heardAt.set(process, this.world.now);
  }

  /** Redis has answered, so the waiters of the command are queued. */
  answered(state: string, args: readonly string[]): void {
    for (const call of this.recordAt(state).waiting) {
      if (call.toldBy === args) call.queuedAt = this.world.now;
    }
  }

  granted(call: Call, token: number): void {
    const { world } = this;
    const record = this.recordOf(call);
    if (call.state !== 'waiting') this.fail(`${call.name} gets the lock, but is ${call.state}`);
    world.tell?.(`${call.name} gets the lock, token ${token}`);
    this.grants += 1;
    if (call.wasDisconnected && !call.waits) this.retries += 1;
    this.checkProgress(record, call);
    record.stopsWaiting(call);
    call.state = 'holding';
    call.token = token;
    // News of calls that have the lock together may arrive in another order.
    const isKnown = call.limit === 1 || token === record.newest?.token;
    const before = isKnown ? record.newest : record.newestAlone;
    if (before !== undefined && token <= before.token) {
      if (!this.isExcused(record, call, before)) {
        this.fail(`${call.name} gets the token ${token}, but ${before.name} had ${before.token} before`);
      }
    } else {
      record.closing = record.closing.filter(({ closedUntil }) => closedUntil > world.now);
      // News of an older grant may arrive late.
      const kept = record.closing.filter((other) =>
        other.token < token ? !this.isExcused(record, other, call) : !this.isExcused(record, call, other),
      );
      if (!mayShare([...kept, call])) {
        this.fail(
          `${call.name} gets the lock before holdAtLeast of ${kept.map(({ name }) => name).join()} ends`,
        );
      }
      this.checkOrder(record, call);
      if (token > (record.newest?.token ?? 0)) record.newest = call;
      if (call.limit === 1) record.newestAlone = call;
      // The clocks of processes differ a little.
      record.keptUntil = Math.max(record.keptUntil, world.now + call.holdAtLeast + SLACK);
      call.closedUntil = world.now + call.holdAtLeast * 0.998 - 1;
      record.closing = [...record.closing, call];
    }
    record.holding.add(call);
  }

  /** A call ended without the lock. */
  ended(call: Call, how: 'busy' | 'unavailable'): void {
    const record = this.recordOf(call);
    this.world.tell?.(`${call.name} ends: ${how}`);
    if (call.state !== 'waiting') this.fail(`${call.name} fails, but is ${call.state}`);
    call.state = 'over';
    record.stopsWaiting(call);
    record.ends(call, this.world.now);
    this.checkProgress(record, call);
    if (how === 'unavailable') record.unavailableAt = this.world.now;
    const isSlow = this.world.now - call.askedAt < 200 * this.settings.latency;
    if (how === 'unavailable' && !isSlow && this.untroubledSince(record, call) <= call.askedAt) {
      this.fail(`${call.name} fails as unavailable without a fault`);
    }
    // With more latency, a late packet can use up the call's time.
    if (how === 'unavailable' && !call.waits && this.settings.isOnlyStale && this.settings.latency <= 1) {
      this.fail(`${call.name} fails as unavailable, though only its connection was stale`);
    }
  }

  finishes(call: Call): void {
    this.releasing.add(call);
    this.world.tell?.(`${call.name} is done`);
    this.stops(call);
  }

  released(call: Call): void {
    if (!this.releasing.delete(call)) this.fail(`${call.name} is released twice`);
  }

  extends(call: Call): void {
    this.extending.add(call);
  }

  extended(call: Call, failure: Error | undefined): void {
    if (!this.extending.delete(call)) this.fail(`${call.name} is extended twice`);
    if (failure !== undefined || call.state !== 'holding') return;
    if ((this.recordOf(call).heardAt.get(call.lock.process) ?? 0) < call.extendedAt)
      this.fail(`${call.name} was extended, though Redis has not heard of its process since it asked`);
    const missing = call.extendedUntil - call.lock.process.now - call.remaining;
    if (missing > 0.001) this.fail(`${call.name} was extended, but ends ${missing} ms too early`);
  }

  lost(call: Call, reason: string): void {
    this.world.tell?.(`${call.name} loses the lock: ${reason}`);
    // After a pause, a holder may notice the loss only by its release.
    const isReleasing = this.releasing.has(call);
    if (call.state !== 'holding' && !isReleasing)
      this.fail(`${call.name} loses the lock, but is ${call.state}`);
    this.checkReclaimed(call);
    // Redis takes a process for dead whose lease expired, and drops its entries.
    call.lock.process.troubled();
    if (!isReleasing) this.stops(call);
  }

  // What happens around them.

  died({ keys, process }: Lock): void {
    const record = this.recordAt(keys.state);
    for (const call of [...record.waiting, ...record.holding]) {
      if (call.lock.process !== process) continue;
      record.stopsWaiting(call);
      record.ends(call, this.world.now);
      if (record.holding.delete(call)) record.freeSince = this.world.now;
    }
  }

  disconnected(process: Process): void {
    for (const { waiting } of this.records.values()) {
      for (const call of waiting) call.wasDisconnected ||= call.lock.process === process;
    }
  }

  /** Without a loss, the warning of a deleted lock would be a false alarm. A forced release never deletes the counter. */
  grantMissed(state: string, isCounterGone: boolean): void {
    if (!this.recordAt(state).losses.some(({ kind }) => kind === 'flush' || !isCounterGone))
      this.fail(`a process misses its grant of ${state}, which was not deleted`);
  }

  takenAway(state: string): void {
    const record = this.recordAt(state);
    record.losses.push({ kind: 'force', at: this.world.now });
    record.closing = [];
  }

  /** @param since - from when on the data is lost, if it is not all */
  lostData(kind: Loss['kind'], server: Server, since = -Infinity): void {
    for (const [state, record] of this.records) {
      const owner = this.slots.get(state)?.owner ?? server;
      if (owner !== server) continue;
      // Redis moves a slot without a confirmation of replicas.
      const keepsLeases = this.settings.replicas > 0 && record.troubledAt < since;
      record.losses.push({ kind, at: this.world.now, keepsLeases });
      if (keepsLeases) this.checkConfirmed(record, since);
      record.closing = [];
      if (kind === 'fail-over') record.inspection.failedOver(server);
    }
  }

  troubled(state: string): void {
    this.recordAt(state).troubledAt = this.world.now;
  }

  /** No lock has more holders than each of them accepts. With limit 1 it never has two. */
  look(state: string): void {
    const record = this.recordAt(state);
    if (record.holding.size < 2) return;
    const relying = [...record.holding]
      .filter((call) => call.remaining > 0)
      .sort((a, b) => a.token - b.token);
    if (mayShare(relying)) return;
    for (const [at, newer] of relying.entries()) {
      if (mayShare(relying.slice(0, at + 1))) continue;
      const older = relying.slice(0, at).filter((call) => !this.isExcused(record, call, newer));
      if (!mayShare([...older, newer])) {
        const others = older.map(({ name, remaining }) => `${name} for ${remaining} ms more`);
        this.fail(`${newer.name} has the lock, but others rely on it: ${others.join(', ')}`);
      }
      this.excused += 1;
    }
  }

  /** Runs after the last event. */
  finish(hadFaults: boolean): void {
    // On a Cluster, the first call of a process tries before it queues.
    const firsts = this.processes.length * this.records.size;
    // A packet that takes as long as a lease can cost a grant.
    const late = this.processes.reduce((sum, { troubles }) => sum + troubles.length, 0);
    const allowed = 2 * this.calls + firsts + late;
    if (!hadFaults && this.news > allowed)
      this.fail(`${this.calls} calls took ${this.news} commands; ${allowed} are allowed`);
    for (const call of [...this.releasing, ...this.extending]) {
      if (!call.lock.process.isDead)
        this.fail(`${call.name} waits for the answer to a release or an extension`);
    }
    for (const [state, { waiting, holding }] of this.records) {
      for (const call of [...waiting, ...holding]) this.fail(`${call.name} never ended`);
      for (const process of this.processes) {
        const lock = process.isDead ? undefined : process.locks.find(({ keys }) => keys.state === state);
        if (lock === undefined) continue;
        if (!lock.route.isIdle) this.fail(`${process.name} is not done with ${state}`);
      }
    }
  }

  /** The replica has heard nothing `since` then, so no later renewal may have counted. */
  private checkConfirmed({ holding, longestLease }: LockRecord, since: number): void {
    for (const { name, remaining } of holding) {
      if (remaining > 0 && this.world.now + remaining > since + longestLease + SLACK)
        this.fail(`${name} relies on a lease that the replica lacks, for ${remaining} ms more`);
    }
  }

  /** After data loss all holders reclaim their locks, unless another call was faster or they were too late. */
  private checkReclaimed(call: Call): void {
    const record = this.recordOf(call);
    const loss = record.losses.find(({ at }) => at > timeOf(call.token));
    if (loss?.kind !== 'flush' || loss !== record.losses.at(-1)) return;
    const isDisturbed = Math.max(call.lock.process.troubledAt, record.troubledAt) > loss.at;
    if (isDisturbed || record.movedAt >= loss.at || record.freeSince >= loss.at) return;
    // A call that came after the loss may have it already, and the answer is on its way.
    const isTaken = [...record.waiting].some(
      ({ lock, askedAt }) => askedAt > loss.at && (record.heardAt.get(lock.process) ?? 0) >= askedAt,
    );
    if (isTaken) return;
    this.fail(`${call.name} can't reclaim its place, though no other call took it after the data loss`);
  }

  private stops(call: Call): void {
    const record = this.recordOf(call);
    if (call.state === 'holding') record.freeSince = this.world.now;
    call.state = 'over';
    record.holding.delete(call);
    record.ends(call, this.world.now);
  }

  /** No later call may overtake a queued waiter. */
  private checkOrder(record: LockRecord, call: Call): void {
    if (this.settings.bypass > 0) return;
    for (const other of record.waiting) {
      if (other.askedAt >= call.askedAt) break;
      if (other.queuedAt >= call.askedAt) continue;
      // After trouble, a waiter may have no entry until its next sweep.
      const troubledAt = this.untroubledSince(record, other);
      const queuedAt = troubledAt + SLACK > other.toldAt ? troubledAt + this.sweepOf(record) : other.queuedAt;
      if (queuedAt >= call.askedAt) continue;
      if (call.limit > 1 && other.limit > 1) {
        // Redis may have granted the lock to this waiter before. Its token will tell.
        if (call.token < (other.overtakenBy?.call.token ?? Infinity))
          other.overtakenBy = { call, at: this.world.now };
        continue;
      }
      this.fail(
        `${call.name} overtakes ${other.name}, which was queued ${call.askedAt - queuedAt} ms before it came`,
      );
    }
    const { overtakenBy } = call;
    if (overtakenBy === undefined || overtakenBy.call.token > call.token) return;
    if (this.untroubledSince(record, call) > overtakenBy.at) return;
    this.fail(`${overtakenBy.call.name} has overtaken ${call.name}, which had been queued before it came`);
  }

  /** Milliseconds after which a waiter has noticed an expired lease, or data loss. */
  private sweepOf({ longestLease }: LockRecord): number {
    return longestLease * 1.1 + SLACK + 200 * this.settings.latency;
  }

  /** A call fails as busy. It may do so only because of another call. */
  foundBusy(call: Call): void {
    const record = this.recordOf(call);
    const { process } = call.lock;
    const { now } = this.world;
    if (record.holding.size > 0 || record.freeSince >= call.askedAt) return;
    // Other waiters may have been granted the lock without knowing it yet. A non-waiting call also fails as busy
    // because of waiters before it.
    const isRefusedBy = (other: Call): boolean =>
      call.waits ? other.lock.process !== process || this.settings.bypass > 0 : isRival(other, call);
    if (call.hadRival || [...record.waiting].some(isRefusedBy)) return;
    // A replica that became master may have brought back the entry of an ended call. The next call removes it.
    const { newest, losses } = record;
    if (newest !== undefined && (losses.at(-1)?.at ?? -Infinity) > timeOf(newest.token)) return;
    // Grants that others released, or lost, may still have been in force.
    const others = this.processes.filter((other) => other !== process);
    const excusedUntil = Math.max(
      // Redis counts the rest of a `holdAtLeast` from when the release arrives, which can be late.
      record.keptUntil + 100 * this.settings.latency,
      // The grant of its own first try is no excuse.
      this.settings.isOnlyStale && !call.waits ? 0 : this.untroubledSince(record, call),
      SLACK +
        200 * this.settings.latency +
        Math.max(...others.map((other) => record.endedAt.get(other) ?? -Infinity)),
      2 * this.sweepOf(record) +
        Math.max(
          record.unavailableAt,
          // After a restart the lock is closed for a lease. INFO tells the uptime in whole seconds.
          this.serverOf(call.lock.keys.state).startedAt + 1_000,
          this.serverOf(call.lock.keys.state).seemedNewAt,
          record.troubledAt,
          record.losses.at(-1)?.at ?? -Infinity,
          ...others.filter((other) => record.endedAt.has(other)).map((other) => other.troubledAt),
        ),
    );
    if (call.askedAt > excusedUntil)
      this.fail(`${call.name} fails as busy at ${now}, but no other call wanted the lock`);
  }

  /** Useless entries and grants must leave Redis soon. */
  inspect(): void {
    const settled = this.world.now - 2 * INSPECTION_PAUSE - 100 * this.settings.latency;
    const well = this.processes.filter(
      (process) =>
        !process.isDead && !process.isUnheard && process.isConnected && process.troubledAt < settled,
    );
    for (const [state, record] of this.records) {
      const server = this.serverOf(state);
      const isMoving = this.slots.get(state)?.target !== undefined;
      const isCalm = !isMoving && record.troubledAt < settled && server.isUp;
      // A late copy of a command may bring back what was cancelled, where a process can't end its old connection.
      const wrong = record.inspection.look(server, isCalm && this.settings.mayKill ? well : [], isMoving);
      if (wrong !== undefined) this.fail(wrong);
      if (isCalm && this.settings.bypass === 0) this.checkQueued(record);
      if (!isMoving) this.checkWasted(record);
      this.checkRoom(record);
    }
  }

  /**
   * A process that is dead or paused costs others the lease that it had, or got, after its last command, and none after that.
   * With limits, it may get several grants in the meantime.
   */
  private checkWasted(record: LockRecord): void {
    const { now } = this.world;
    for (const { holder, token, ends, isExclusive } of record.inspection.grants) {
      const process = this.processes.find(({ id, silentSince }) => id === holder && silentSince < Infinity);
      if (process === undefined) continue;
      const heardAt = record.heardAt.get(process) ?? 0;
      const since = Math.max(process.silentSince, heardAt, record.losses.at(-1)?.at ?? 0);
      const known = (record.wasted.get(process) ?? []).filter(({ seenAt }) => seenAt > since);
      record.wasted.set(process, known);
      const isTogether = (other: { readonly endsAt: number }): boolean =>
        !isExclusive && timeOf(token) < other.endsAt;
      if (known.some((other) => other.token === token || isTogether(other))) continue;
      known.push({ token, seenAt: now, endsAt: now + ends });
      if (known.length > 1)
        this.fail(`${process.name} has been silent for ${now - since} ms, but is granted lease after lease`);
    }
  }

  /** When Redis knows of a waiting call at the latest: by a sweep, or by a renewal if its process has the lock. */
  private knownBy(record: LockRecord, call: Call): number {
    const since = Math.max(call.askedAt, this.untroubledSince(record, call));
    const { newest, longestLease, losses } = record;
    const isAlone = newest?.state === 'holding' && newest.limit === 1;
    if (!isAlone || newest.lock.process !== call.lock.process) return since + this.sweepOf(record);
    // A call whose place was used for an earlier one comes back by the command that releases the grant.
    if (record.inspection.isGranted(call.toldBy)) return Infinity;
    // A forced release grants in the same microsecond.
    if (!losses.some(({ at }) => at > timeOf(newest.token) + 0.001)) return Infinity;
    return since + longestLease / 3 + SLACK + 200 * this.settings.latency;
  }

  private checkQueued(record: LockRecord): void {
    const known = new Map<Process, number>();
    for (const call of record.waiting) {
      const { process } = call.lock;
      if (!call.waits || this.knownBy(record, call) > this.world.now) continue;
      known.set(process, (known.get(process) ?? 0) + 1);
    }
    for (const [process, waiting] of known) {
      // A call whose grant Redis lost may hold the lock by a later grant, which serves other calls.
      const holding = [...record.holding].filter(
        (call) =>
          call.lock.process === process &&
          record.inspection.grants.some((grant) => isOf(grant, call) && call.token >= grant.token),
      ).length;
      const places = record.inspection.placesOf(process);
      if (waiting + holding > places)
        this.fail(
          `${process.name} has ${waiting} calls that wait and ${holding} that hold, but ${places} places`,
        );
    }
  }

  /** The first waiter in the queue must get the lock soon if there is room. */
  private checkRoom(record: LockRecord): void {
    const waiting = [...record.waiting].filter(({ waits }) => waits);
    const holding = [...record.holding].filter(({ remaining }) => remaining > 0);
    const [first] = waiting;
    if (first !== undefined && waiting.every((call) => mayShare([...holding, call])))
      this.checkProgress(record, first);
  }

  /**
   * While a call waits, a lock may have room for one lease at most, plus one for each process in trouble.
   * `call` has waited until now.
   */
  private checkProgress(record: LockRecord, call: Call): void {
    if (this.world.now - Math.max(call.askedAt, record.freeSince) < record.longestLease) return;
    const others = [...record.holding].filter(({ remaining }) => remaining > 0);
    // It waits for its turn behind an earlier call that has no room. If that call's process is cut off, it may pass.
    const ahead = [...record.waiting].filter(({ number }) => number < call.number);
    if (others.length > 0 && [...ahead, call].some((each) => !mayShare([...others, each]))) return;
    const since = Math.max(
      call.askedAt,
      record.freeSince,
      record.closedUntil(),
      this.untroubledSince(record, call),
      // It may have waited for its turn.
      others.length > 0 ? record.movedAt : 0,
      // Its lease has expired, but it can't notice.
      ...[...record.holding]
        .filter((other) => !others.includes(other))
        .map(({ lock }) => lock.process.silentSince),
    );
    const free = this.world.now - since;
    let leases = 1;
    for (const process of this.processes) {
      if (process === call.lock.process || process.troubledAt < since) continue;
      leases += Math.max(1, process.troubles.filter((at) => at >= since).length);
    }
    // Waiters notice data loss by their next sweep, and then the lock is closed for a lease.
    if (record.losses.some(({ at }) => at > call.askedAt - record.longestLease)) leases += 1;
    // The scripts of fa1cf2c tell a process that shares the lock only when its own lease ends.
    if (this.settings.scripts === 'mixed' && others.some(({ lock }) => lock.process === call.lock.process))
      leases += 1;
    const allowed = leases * this.sweepOf(record);
    if (free > allowed)
      this.fail(`${call.name} waited for ${free} ms while the lock was free; ${allowed} ms are allowed`);
  }

  /** The end of the last trouble that can delay a call or cost it its place. */
  private untroubledSince(record: LockRecord, { lock }: Call): number {
    const { process } = lock;
    const isMoving = this.slots.get(lock.keys.state)?.target !== undefined;
    if (isMoving || process.isUnheard || !process.isConnected) return this.world.now;
    return Math.max(process.troubledAt, record.troubledAt, record.losses.at(-1)?.at ?? 0);
  }

  /** Whether Redis lost the older of two grants, in a way that the documentation allows. */
  private isExcused(record: LockRecord, older: Call, newer: Call): boolean {
    const [first, second] = [timeOf(older.token), timeOf(newer.token)];
    return record.losses.some(({ kind, at, keepsLeases }) => {
      if (keepsLeases === true || first > at + 1 || second < at - 1) return false;
      const isTroubled = older.lock.process.troubledAt >= at || !older.lock.process.isConnected;
      // Its next renewal tells the older holder.
      const isInTime = this.world.now < at + older.ttl / 3 + SLACK + 200 * this.settings.latency;
      if (!isTroubled && !isInTime) return false;
      if (kind !== 'restart') return true;
      return older.remaining + this.world.now > at + this.gracePeriodOf(newer, at);
    });
  }

  /** For how long a call leaves a lock closed after a restart: for its `ttl`, unless its process hasn't seen that restart. */
  private gracePeriodOf({ ttl, lock }: Call, restartedAt: number): number {
    if (lock.process.startedAt < restartedAt) return ttl;
    return { seen: -Infinity, young: Math.min(ttl, YOUTH), always: ttl }[this.settings.afterRestart];
  }

  private serverOf(state: string): Server {
    return this.slots.get(state)?.owner ?? this.servers[0];
  }

  private recordOf({ lock }: Call): LockRecord {
    return this.recordAt(lock.keys.state);
  }

  private recordAt(state: string): LockRecord {
    let record = this.records.get(state);
    if (record === undefined) this.records.set(state, (record = new LockRecord(state)));
    return record;
  }
}
