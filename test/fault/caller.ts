import { setTimeout as pause } from 'node:timers/promises';
import type {
  LockRequest,
  LockService,
  LockStrategy,
  LockStrategyFactory,
  StrategyLease,
} from 'nestjs-distributed-lock';
import type { StrategySetup } from 'nestjs-distributed-lock/testing';
import { Random } from '../support/random';
import { moment, type CallStep, type Remaining } from './history';
import type { HistoryRecorder } from './history-recorder';
import type { RECIPES } from './subjects/recipes';

/** What a worker does. */
export interface WorkerPlan {
  readonly process: string;
  readonly life: number;
  readonly recipe: keyof typeof RECIPES;
  /** The addresses of the worker's proxies to the servers. */
  readonly urls: readonly string[];
  readonly historyFile: string;
  readonly keys: readonly [string, ...string[]];
  /** How many calls it makes at the same time. */
  readonly tasks: number;
  /** Whether it also takes carts of several keys, one at a time. */
  readonly hasCarts: boolean;
  /** Milliseconds. */
  readonly lease: number;
  readonly seed: number;
  /** `probe` takes each lock once. `work` takes locks until a command ends it. */
  readonly mode: 'work' | 'probe';
}

/** Makes the strategy of a worker, and the work of its holders. */
export type WorkerRecipe = (urls: readonly string[]) => Promise<WorkerSubject> | WorkerSubject;

export interface WorkerSubject {
  readonly strategy: LockStrategyFactory | StrategySetup;
  /** The holder's work. If the lock is a transaction, it is committed when the work succeeds. */
  readonly work?: (lease: StrategyLease, call: string) => Promise<void>;
}

/** `stop` lets calls finish before the process ends. `leave` shuts it down while they run. */
export type WorkerCommand = 'stop' | 'leave';

/** Milliseconds. It is longer than the checker's `maxIdleTime`, which so finds waiters that the lock forgot. */
const LONG_WAIT = 15_000;

export interface CallerParts {
  readonly plan: WorkerPlan;
  readonly strategy: LockStrategy;
  /** Takes carts with that strategy. */
  readonly locks: LockService | undefined;
  readonly recorder: HistoryRecorder;
  readonly arrivals: Arrivals;
  readonly work: WorkerSubject['work'];
}

/** Takes, holds and releases locks again and again. The seed decides how. */
export class Caller {
  private calls = 0;
  private stopped = false;

  constructor(private readonly parts: CallerParts) {}

  /** Resolves when it was stopped and all calls have ended. */
  async work(): Promise<void> {
    const { tasks, seed } = this.parts.plan;
    const { locks } = this.parts;
    const turns = Array.from({ length: tasks }, () => (random: Random) => this.turn(random));
    if (locks !== undefined) turns.push((random) => this.cart(locks, random));
    await Promise.all(
      turns.map(async (turn, task) => {
        const random = new Random(seed * 1_000 + task);
        while (!this.stopped) await turn(random);
      }),
    );
  }

  /** Takes each lock once. */
  async probe(): Promise<void> {
    const { keys, lease } = this.parts.plan;
    for (const key of keys) {
      await this.call({ key, ttl: lease, waitTime: LONG_WAIT, holdAtLeast: 0 }, new Random(0), 0);
    }
  }

  stop(): void {
    this.stopped = true;
  }

  private async turn(random: Random): Promise<void> {
    const { keys, lease } = this.parts.plan;
    const key = random.pick(keys);
    const ttl = random.oneIn(4) ? Math.round(lease * 1.5) : lease;
    const waitTime = waitTimeOf(random);
    // Most work is short. Some takes up to two leases, so that the lock must be renewed.
    const hold = random.oneIn(80) ? random.between(0, 2 * ttl) : random.between(0, 8);
    await this.call({ key, ttl, waitTime, holdAtLeast: 0 }, random, hold);
    await pause(random.between(0, 25));
  }

  /** The history has one call per key. They all begin and end with the cart. */
  private async cart(locks: LockService, random: Random): Promise<void> {
    const { plan, recorder, arrivals } = this.parts;
    const [ttl, waitTime] = [plan.lease, waitTimeOf(random)];
    const keys = new Set(Array.from({ length: random.between(4, 10) }, () => random.pick(plan.keys)));
    const calls = [...keys].map((key) => ({ key, call: (this.calls += 1) }));
    const record = (step: (key: string) => CallStep): void => {
      for (const { key, call } of calls) {
        const at = moment();
        recorder.call(call, step(key), at);
      }
    };
    const wait = waitTime === Infinity ? 'for ever' : waitTime;
    record((key) => ({ is: 'invoke', key, waitTime: wait, ttl, isInCart: true }));
    const abort = new AbortController();
    abort.signal.addEventListener('abort', () => record(() => ({ is: 'abort' })));
    const giveUp = random.oneIn(6)
      ? setTimeout(() => abort.abort(new Error('ABORTED')), random.between(1, 10))
      : undefined;
    // The store may name the cart as a waiter of any of its keys, which must not count as the arrival of another call.
    // So while a cart waits, this process's other calls of its keys get no arrival, and only their order within the process is checked.
    for (const { key, call } of calls) arrivals.begin(key, call);
    const lease = await locks
      .acquire([...keys], { ttl, waitTime, signal: abort.signal })
      .catch((error: unknown) => record(() => ({ is: 'reject', code: codeOf(error) })));
    for (const { key, call } of calls) arrivals.end(key, call, lease === undefined && waitTime > 0);
    clearTimeout(giveUp);
    if (lease !== undefined) {
      record((key) => ({ is: 'grant', token: lease.tokens.get(key), remaining: remainingOf(lease) }));
      const onLost = (): void => record(() => ({ is: 'lost', reason: String(lease.signal.reason) }));
      if (lease.signal.aborted) onLost();
      else lease.signal.addEventListener('abort', onLost, { once: true });
      await pause(random.between(0, 8));
      record(() => ({ is: 'release', remaining: remainingOf(lease) }));
      lease.signal.removeEventListener('abort', onLost);
      await attempt(lease.release());
      record(() => ({ is: 'released' }));
    }
    await pause(random.between(5, 25));
  }

  private async call(request: LockRequest, random: Random, hold: number): Promise<void> {
    const { strategy, recorder, arrivals } = this.parts;
    const { key, ttl, waitTime } = request;
    this.calls += 1;
    const call = this.calls;
    recorder.call(call, {
      is: 'invoke',
      key,
      waitTime: waitTime === Infinity ? 'for ever' : waitTime,
      ttl,
    });
    const abort = new AbortController();
    const giveUp = random.oneIn(12) ? this.abortLater(call, abort, random.between(1, 80)) : undefined;
    arrivals.begin(key, call);
    const pending = strategy.acquire({ ...request, signal: abort.signal });
    if (waitTime > 0 && random.oneIn(3)) void arrivals.check(key);
    let lease: StrategyLease | undefined;
    try {
      lease = await pending;
    } catch (error) {
      recorder.call(call, { is: 'reject', code: codeOf(error) });
      // Without a pause, an unavailable store would get too many calls.
      await pause(random.between(5, 50));
      return;
    } finally {
      arrivals.end(key, call, lease === undefined && waitTime > 0);
      clearTimeout(giveUp);
    }
    const grantedAt = moment();
    recorder.call(call, { is: 'grant', token: lease.token, remaining: remainingOf(lease) }, grantedAt);
    await this.hold(lease, call, random, hold);
  }

  private async hold(lease: StrategyLease, call: number, random: Random, duration: number): Promise<void> {
    const { recorder, work, plan } = this.parts;
    const onLost = (): void =>
      recorder.call(call, { is: 'lost', reason: String((lease.signal.reason as Error)?.message) });
    if (lease.signal.aborted) onLost();
    else lease.signal.addEventListener('abort', onLost, { once: true });

    for (let left = duration; left > 0 && !lease.signal.aborted; left -= plan.lease / 4) {
      await pause(Math.min(left, plan.lease / 4));
      const at = moment();
      recorder.call(call, { is: 'hold', remaining: remainingOf(lease) }, at);
    }
    if (random.oneIn(20)) await this.extend(lease, call, random.between(100, 2 * plan.lease));
    const done = await attempt(work?.(lease, `${plan.process}.${plan.life}#${call}`));

    const releasedAt = moment();
    recorder.call(call, { is: 'release', remaining: remainingOf(lease) }, releasedAt);
    // If the lock is a transaction, the commit releases it.
    const isCommitted =
      done && lease.transaction !== undefined && (await attempt(lease.transaction.commit()));
    if (isCommitted) recorder.call(call, { is: 'committed' });
    await attempt(lease.release());
    recorder.call(call, { is: 'released' });
  }

  private async extend(lease: StrategyLease, call: number, duration: number): Promise<void> {
    try {
      await lease.extend(duration);
    } catch {
      return; // The lock is lost, or the store didn't answer. Later events say which.
    }
    const at = moment();
    this.parts.recorder.call(call, { is: 'extended', duration, remaining: remainingOf(lease) }, at);
  }

  private abortLater(call: number, abort: AbortController, delay: number): NodeJS.Timeout {
    return setTimeout(() => {
      this.parts.recorder.call(call, { is: 'abort' });
      abort.abort(new Error('ABORTED'));
    }, delay);
  }
}

function waitTimeOf(random: Random): number {
  if (random.oneIn(8)) return 0;
  if (random.oneIn(5)) return random.between(5, 200);
  return random.oneIn(10) ? Infinity : LONG_WAIT;
}

/** The lease's `remaining`, for an event whose time was read before. */
function remainingOf({ remaining, signal }: Pick<StrategyLease, 'remaining' | 'signal'>): Remaining {
  if (signal.aborted) return 0;
  return remaining === Infinity ? 'for ever' : Math.max(0, remaining);
}

/** Whether it succeeded. The history and the data show what a failure means. */
async function attempt(pending: Promise<void> | undefined): Promise<boolean> {
  try {
    await pending;
    return true;
  } catch {
    return false;
  }
}

function codeOf(error: unknown): string {
  const { code, message } = error as { readonly code?: unknown; readonly message?: unknown };
  return typeof code === 'string' ? code : String(message);
}

/** Finds out when the store knows all waiters of this process: as soon as it names as many as there are. */
export class Arrivals {
  private readonly waiting = new Map<string, Set<number>>();
  /**
   * For each call that gave up, those that waited beside it. It may share an entry with one of them, and the store goes on
   * naming it until they have all ended.
   */
  private readonly ghosts = new Map<string, Set<number>[]>();

  constructor(
    private readonly strategy: LockStrategy,
    private readonly arrived: (call: number) => void,
  ) {}

  begin(key: string, call: number): void {
    const calls = this.waiting.get(key);
    if (calls === undefined) this.waiting.set(key, new Set([call]));
    else calls.add(call);
  }

  end(key: string, call: number, gaveUp: boolean): void {
    const calls = this.waiting.get(key);
    calls?.delete(call);
    const ghosts = [...(this.ghosts.get(key) ?? []), ...(gaveUp ? [new Set(calls)] : [])];
    for (const beside of ghosts) beside.delete(call);
    this.ghosts.set(
      key,
      ghosts.filter(({ size }) => size > 0),
    );
  }

  /** Asks the store once. */
  async check(key: string): Promise<void> {
    const calls = this.waiting.get(key);
    const before = [...(calls ?? [])];
    const seen = await this.strategy.inspect?.(key).catch(() => undefined);
    if (calls === undefined || seen === undefined) return;
    const known = seen.waiters.filter((waiter) => waiter.includes(`process ${process.pid} `)).length;
    const ghosts = this.ghosts.get(key) ?? [];
    if (known < calls.size + ghosts.length || before.some((call) => !calls.has(call))) return;
    before.forEach((call) => this.arrived(call));
  }
}
