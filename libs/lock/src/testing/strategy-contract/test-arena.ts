/** The fixture of the contract suite, and helpers that queue waiters and check the order in which they got the lock. */
import { randomBytes } from 'node:crypto';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { LockState, LockTraits } from '../../contracts/lock-strategy.js';
import type { Attempt, AttemptOptions, Contender, HeldLock } from './contender.js';
import { LocalContender } from './contender-host.js';
import { type ContractApplication, openApplication } from './contract-application.js';
import { eventually, pause, promise, SCALE, within } from './assertions.js';
import { ProcessContender } from './process-contender.js';
import type { StrategyUnderTest } from './strategy-under-test.js';

const DEFAULT_PATIENCE = 15_000;
const DEFAULT_TTL = 1_200;

/** How many milliseconds a test sleeps to let a waiter reach the store, if the strategy's `inspect` can't show that it has arrived. */
const UNSEEN_ARRIVAL = 100;

/**
 * The fixture of the strategy tests. It provides fresh keys, Nest applications and contenders (clients that compete for locks), all on the
 * strategy under test.
 */
export class Arena {
  readonly traits: LockTraits;
  /** How many milliseconds a test waits for something that must happen, before it fails. */
  readonly patience: number;
  /** The `ttl` of leases that are meant to expire. */
  readonly ttl: number;
  /** @internal Set to the reason if the running test could prove nothing. The test is then reported as not run. */
  inconclusive: string | undefined;
  private readonly usedKeys: string[] = [];
  private locals: LocalContender[] = [];
  private processes: ProcessContender[] = [];
  private opened: ContractApplication[] = [];

  constructor(readonly subject: StrategyUnderTest) {
    this.traits = subject.traits;
    this.patience = subject.patience ?? DEFAULT_PATIENCE;
    this.ttl = subject.ttl ?? DEFAULT_TTL;
  }

  /** All lock keys that the test cases have used so far. */
  get keys(): readonly string[] {
    return this.usedKeys;
  }

  /** Returns a lock key that no other test has used. */
  key(label: string): string {
    const key = `contract:${label}:${randomBytes(6).toString('hex')}`;
    this.usedKeys.push(key);
    return key;
  }

  /** @internal A Nest application with the strategy under test. All cases share it. */
  async application(): Promise<ContractApplication> {
    const [application] = await this.openApplications(1);
    if (application === undefined) throw new Error('No application was opened.');
    return application;
  }

  /** @internal Two applications that share their locks. A strategy for one process gets the same application twice. */
  async applications(): Promise<readonly [ContractApplication, ContractApplication]> {
    const [one, two] = await this.openApplications(this.traits.scope === 'shared' ? 2 : 1);
    if (one === undefined) throw new Error('No application was opened.');
    return [one, two ?? one];
  }

  /** @internal Starts a separate Nest application, which the test must close itself. */
  openApplication(): Promise<ContractApplication> {
    return openApplication(this.subject.create);
  }

  /**
   * Returns `count` clients that compete for locks. They run in child processes if the strategy shares its locks between processes, and
   * otherwise in this process.
   */
  async contenders<Count extends 1 | 2 | 3 | 4>(count: Count): Promise<Several<Contender, Count>> {
    if (this.traits.scope === 'shared') return this.processContenders(count);
    while (this.locals.length < count) {
      const [first] = this.locals;
      this.locals.push(first === undefined ? await LocalContender.open(this.subject.create) : first.twin());
    }
    return this.locals.slice(0, count) as unknown as Several<Contender, Count>;
  }

  /** Returns `count` competing clients in child processes, which a test can kill or pause. */
  async processContenders<Count extends 1 | 2 | 3 | 4>(
    count: Count,
  ): Promise<Several<ProcessContender, Count>> {
    const { worker, name } = this.subject;
    if (worker === undefined) {
      throw new Error(
        `"${name}" has the scope 'shared', so it needs a worker: a file that calls runContractWorker.`,
      );
    }
    this.processes = this.processes.filter((contender) => contender.isAlive);
    const missing = Math.max(0, count - this.processes.length);
    const started = await Promise.allSettled(
      Array.from({ length: missing }, () => ProcessContender.start(worker, this.patience)),
    );
    // All processes that did start are recorded before a failure is thrown, so that the cleanup ends them too.
    for (const start of started) if (start.status === 'fulfilled') this.processes.push(start.value);
    for (const start of started) if (start.status === 'rejected') throw start.reason;
    return this.processes.slice(0, count) as unknown as Several<ProcessContender, Count>;
  }

  /**
   * Resolves when the last of these lock requests is waiting, so that the test's next request queues behind it. The waiters of other
   * clients are counted only if the strategy has a strict order, because other strategies need not know them.
   */
  async untilLastWaits(key: string, attempts: readonly Attempt[]): Promise<void> {
    const contender = attempts.at(-1)?.contender;
    if (contender === undefined) return;
    await this.untilWaiting(
      contender,
      key,
      () =>
        attempts.filter(
          (attempt) =>
            !attempt.settled && (this.traits.order === 'strict' || attempt.contender === contender),
        ).length,
    );
  }

  /**
   * Resolves when the strategy's `inspect` shows at least `count()` waiters. If the strategy has no `inspect` or doesn't order its waiters,
   * this just sleeps briefly to let them arrive.
   *
   * @param count - called again and again, because waiters may give up meanwhile
   */
  async untilWaiting(observer: Observer, key: string, count: () => number): Promise<void> {
    const look = (): Promise<LockState | undefined> => observer.inspect(key).catch(withoutInspect);
    if (this.traits.order === 'none' || (await look()) === undefined) return pause(UNSEEN_ARRIVAL);
    await eventually(`${count()} wait for "${key.slice(0, 80)}"`, this.patience, async () => {
      return ((await look())?.waiters.length ?? 0) >= count();
    });
  }

  /** Resolves to the result of `pending`, or fails the test if that takes longer than the suite's timeout (`patience`). */
  soon<T>(what: string, pending: Promise<T>): Promise<T> {
    return within(what, this.patience, pending);
  }

  /** Like {@link soon}, but with a much longer timeout, for work that runs many rounds. */
  inTheEnd<T>(what: string, pending: Promise<T>): Promise<T> {
    return within(what, 4 * SCALE * this.patience, pending);
  }

  /** Releases what a case has left, so that it can't disturb the next one. */
  async clear(): Promise<void> {
    const alive = [...this.locals, ...this.processes.filter((contender) => contender.isAlive)];
    await Promise.all(
      alive.map((contender) => this.soon('the locks of a case are released', contender.letGo())),
    );
  }

  /**
   * Kills all child processes, and doesn't wait for the strategies in this process to close. A broken strategy may never finish closing.
   */
  async abandon(): Promise<void> {
    void Promise.allSettled([...this.locals.slice(0, 1), ...this.opened].map((each) => each.close()));
    this.opened = [];
    await Promise.all(this.processes.map((contender) => contender.abandon()));
    this.locals = [];
    this.processes = [];
  }

  /** Closes all strategies, and fails if a child process doesn't end by itself afterwards. */
  async close(): Promise<void> {
    const [first] = this.locals;
    const closed = await Promise.allSettled([
      first?.close(),
      ...this.opened.map((application) => application.close()),
      ...this.processes.map((contender) => contender.close()),
    ]);
    this.locals = [];
    this.processes = [];
    this.opened = [];
    for (const result of closed) if (result.status === 'rejected') throw result.reason;
  }

  private async openApplications(count: number): Promise<readonly ContractApplication[]> {
    while (this.opened.length < count) this.opened.push(await this.openApplication());
    return this.opened;
  }
}

/** Anything that can inspect a lock and its waiters: a test's client, or the `LockService` of an application. */
interface Observer {
  inspect(key: string): Promise<LockState | undefined>;
}

/**
 * Turns the `LockConfigurationError` that `LockService.inspect` throws for a strategy without `inspect` into undefined. Other errors are
 * rethrown.
 */
function withoutInspect(error: unknown): undefined {
  if (!(error instanceof LockConfigurationError)) throw error;
}

/** A tuple with `Count` items of the type `T`, so that a test can write `const [one, two] = …` without undefined in the types. */
export type Several<T, Count extends 1 | 2 | 3 | 4> = {
  1: [T];
  2: [T, T];
  3: [T, T, T];
  4: [T, T, T, T];
}[Count];

/** Milliseconds that each holder keeps a lock, so that no two grants share a millisecond. */
const HOLD = 3;

/** When a waiter held the lock. */
export interface HoldRecord {
  /** The waiter's position in the order of arrival, from 0. */
  readonly arrival: number;
  /** The index of the competing client that the waiter belongs to. */
  readonly contender: number;
  readonly token: number | undefined;
  readonly grantedAt: number;
  /** When the waiter began to release the lock, by `Date.now()`. */
  readonly releasedAt: number;
}

/**
 * Makes these clients request the lock one after another. Each request is waiting before the next is sent, so their order of arrival is
 * known.
 */
export async function queueUp(
  arena: Arena,
  key: string,
  contenders: readonly Contender[],
  optionsOf: (arrival: number) => AttemptOptions = () => ({}),
): Promise<readonly Attempt[]> {
  const attempts: Attempt[] = [];
  for (const [arrival, contender] of contenders.entries()) {
    attempts.push(contender.attempt(key, optionsOf(arrival)));
    await arena.untilLastWaits(key, attempts);
  }
  return attempts;
}

/** Lets each waiter hold the lock for a moment. Resolves to the records in the order of the grants. */
export async function serveAll(arena: Arena, attempts: readonly Attempt[]): Promise<readonly HoldRecord[]> {
  const contenders = [...new Set(attempts.map(({ contender }) => contender))];
  const records: HoldRecord[] = [];
  const serve = async (attempt: Attempt, arrival: number): Promise<void> => {
    const lock = await arena.soon(`waiter ${arrival} gets the lock or an error`, lockOrBusy(attempt));
    if (lock === undefined) return;
    await pause(HOLD);
    const { at: releasedAt } = await lock.release();
    const contender = contenders.indexOf(attempt.contender);
    records.push({ arrival, contender, token: lock.token, grantedAt: lock.at, releasedAt });
  };
  await Promise.all(attempts.map(serve));
  return records.sort((a, b) => a.grantedAt - b.grantedAt);
}

async function lockOrBusy(attempt: Attempt): Promise<HeldLock | undefined> {
  const outcome = await attempt.outcome();
  promise('a waiter gets the lock or finds it busy', /^(granted|LOCK_BUSY)$/.test(outcome), {
    outcome,
  });
  return outcome === 'granted' ? attempt.granted : undefined;
}

/**
 * Asserts that the lock had one holder at a time. If the strategy's traits promise it, this also asserts that waiters were served in order,
 * and that fencing tokens rose.
 */
export function checkHolds({ traits }: Arena, records: readonly HoldRecord[]): void {
  for (const [index, record] of records.entries()) {
    const earlier = records[index - 1];
    if (earlier !== undefined) {
      const both = { earlier, record };
      promise('a lock is granted only after its release', record.grantedAt >= earlier.releasedAt, both);
      const rises = Number.isSafeInteger(record.token) && Number(record.token) > Number(earlier.token);
      promise('tokens rise with every holder', rises || !traits.fencing, both);
    }
    const overtaken = records
      .slice(index + 1)
      .filter(({ arrival }) => arrival < record.arrival)
      .filter(({ contender }) => traits.order === 'strict' || contender === record.contender);
    promise(
      'waiters get the lock in order of arrival',
      traits.order === 'none' || overtaken.length === 0,
      records.map(({ arrival }) => arrival),
    );
  }
}
