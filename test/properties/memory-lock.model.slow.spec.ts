import * as fc from 'fast-check';
import { LockBusyError, memoryLock, type LockStrategy, type StrategyLease } from 'nestjs-distributed-lock';

/** The error of a call that didn't get the lock. */
type End = 'busy' | 'aborted';

/** One call, in the strategy and in the model. */
interface CallState {
  readonly abort: AbortController;
  readonly key: string;
  lease: StrategyLease | undefined;
  /** Other errors are kept as they are, so that they differ from the model. */
  ended: unknown;
}

/** The simplest lock for one process: a list of waiters, and a list of holders. */
class Model {
  readonly locks = new Map<string, ModelLock>();
  readonly ended = new Map<number, End>();
  now = 0;

  lock(key: string): ModelLock {
    let lock = this.locks.get(key);
    if (lock === undefined) this.locks.set(key, (lock = { inside: [], queue: [], granted: [] }));
    return lock;
  }

  /** Grants the first waiters, as long as their limits and those of the holders allow it. */
  settle(): void {
    for (const lock of this.locks.values()) {
      lock.inside = lock.inside.filter(({ isHeld, closedUntil }) => isHeld || closedUntil > this.now);
      for (let [next] = lock.queue; next !== undefined; [next] = lock.queue) {
        if (lock.inside.length >= Math.min(next.limit, ...lock.inside.map(({ limit }) => limit))) break;
        lock.queue.shift();
        const { call, limit, holdAtLeast } = next;
        lock.inside.push({ call, limit, isHeld: true, closedUntil: this.now + holdAtLeast });
        lock.granted.push(call);
      }
    }
  }
}

interface ModelLock {
  inside: {
    readonly call: number;
    readonly limit: number;
    /** False if it was released, and `holdAtLeast` keeps the lock closed. */
    isHeld: boolean;
    readonly closedUntil: number;
  }[];
  readonly queue: {
    readonly call: number;
    readonly limit: number;
    readonly holdAtLeast: number;
    readonly givesUpAt: number;
  }[];
  /** All holders so far, in order. */
  readonly granted: number[];
}

interface Real {
  readonly strategy: LockStrategy;
  readonly calls: CallState[];
}

const KEYS = ['stock:1', 'stock:2'] as const;

class Acquire implements fc.AsyncCommand<Model, Real> {
  constructor(
    private readonly key: string,
    private readonly waitTime: number,
    private readonly holdAtLeast: number,
    private readonly limit: number,
  ) {}

  check(): boolean {
    return true;
  }

  async run(model: Model, real: Real): Promise<void> {
    const { key, waitTime, holdAtLeast, limit } = this;
    const call: CallState = {
      abort: new AbortController(),
      key,
      lease: undefined,
      ended: undefined,
    };
    const number = real.calls.push(call) - 1;
    const lock = model.lock(key);
    lock.queue.push({ call: number, limit, holdAtLeast, givesUpAt: model.now + waitTime });
    model.settle();
    if (waitTime === 0 && lock.queue.at(-1)?.call === number) {
      lock.queue.pop();
      model.ended.set(number, 'busy');
    }
    real.strategy.acquire({ key, waitTime, holdAtLeast, limit, ttl: 1_000, signal: call.abort.signal }).then(
      (lease) => (call.lease = lease),
      (error: unknown) => (call.ended = endOf(error, call)),
    );
    await compare(model, real);
  }

  toString(): string {
    return `acquire(${this.key}, wait ${this.waitTime}, at least ${this.holdAtLeast}, limit ${this.limit})`;
  }
}

class Release implements fc.AsyncCommand<Model, Real> {
  constructor(private readonly which: number) {}

  check(): boolean {
    return true;
  }

  /** Does nothing if the call has no lock, or has released it. */
  async run(model: Model, real: Real): Promise<void> {
    const number = this.which % Math.max(1, real.calls.length);
    const call = real.calls[number];
    const holder = call && model.lock(call.key).inside.find((each) => each.call === number);
    if (holder !== undefined) holder.isHeld = false;
    model.settle();
    await call?.lease?.release();
    await compare(model, real);
  }

  toString(): string {
    return `release(${this.which})`;
  }
}

class Abort implements fc.AsyncCommand<Model, Real> {
  constructor(private readonly which: number) {}

  check(): boolean {
    return true;
  }

  async run(model: Model, real: Real): Promise<void> {
    const number = this.which % Math.max(1, real.calls.length);
    const call = real.calls[number];
    const queue = call && model.lock(call.key).queue;
    const place = queue?.findIndex((waiter) => waiter.call === number) ?? -1;
    if (place >= 0) {
      queue?.splice(place, 1);
      model.ended.set(number, 'aborted');
      model.settle();
    }
    call?.abort.abort(new Error('enough'));
    await compare(model, real);
  }

  toString(): string {
    return `abort(${this.which})`;
  }
}

class ForceRelease implements fc.AsyncCommand<Model, Real> {
  constructor(private readonly key: string) {}

  check(): boolean {
    return true;
  }

  async run(model: Model, real: Real): Promise<void> {
    const lock = model.lock(this.key);
    const before = lock.inside;
    lock.inside = [];
    model.settle();
    expect(await real.strategy.forceRelease?.(this.key)).toBe(before.length > 0);
    for (const { call, isHeld } of before) expect(real.calls[call]?.lease?.signal.aborted).toBe(isHeld);
    await compare(model, real);
  }

  toString(): string {
    return `forceRelease(${this.key})`;
  }
}

class PassTime implements fc.AsyncCommand<Model, Real> {
  constructor(private readonly duration: number) {}

  check(): boolean {
    return true;
  }

  /** Steps of one millisecond. The first waiter gives up first, and the next one may get the lock in the same millisecond. */
  async run(model: Model, real: Real): Promise<void> {
    for (let passed = 0; passed < this.duration; passed += 1) {
      model.now += 1;
      for (const lock of model.locks.values()) {
        for (const waiter of [...lock.queue]) {
          if (waiter.givesUpAt > model.now || !lock.queue.includes(waiter)) continue;
          lock.queue.splice(lock.queue.indexOf(waiter), 1);
          model.ended.set(waiter.call, 'busy');
          model.settle();
        }
      }
      model.settle();
      await jest.advanceTimersByTimeAsync(1);
    }
    await compare(model, real);
  }

  toString(): string {
    return `pass(${this.duration} ms)`;
  }
}

function endOf(error: unknown, { abort }: CallState): unknown {
  if (error instanceof LockBusyError) return 'busy';
  return abort.signal.aborted && error === abort.signal.reason ? 'aborted' : error;
}

async function compare(model: Model, real: Real): Promise<void> {
  await new Promise(setImmediate);
  for (const key of KEYS) {
    const lock = model.lock(key);
    const inside = real.calls.flatMap(({ lease, key: of }, number) =>
      of === key && lease !== undefined && lease.remaining > 0 ? [number] : [],
    );
    const holders = lock.inside.filter(({ isHeld }) => isHeld).map(({ call }) => call);
    expect(inside).toEqual(holders.sort((one, other) => one - other));
    const seen = await real.strategy.inspect?.(key);
    expect(seen?.held).toBe(lock.inside.length > 0);
    expect(seen?.holders).toHaveLength(lock.inside.length);
    expect(seen?.waiters).toHaveLength(lock.queue.length);
    const granted = real.calls.flatMap(({ lease, key: of }, number) =>
      of === key && lease !== undefined ? [number] : [],
    );
    expect(granted).toEqual([...lock.granted].sort((one, other) => one - other));
    const tokens = lock.granted.map((number) => Number(real.calls[number]?.lease?.token));
    expect(tokens.every(Number.isSafeInteger)).toBe(true);
    expect(tokens).toEqual([...new Set(tokens)].sort((one, other) => one - other));
  }
  expect(real.calls.map(({ ended }) => ended)).toEqual(
    real.calls.map((_, number) => model.ended.get(number)),
  );
}

describe('the lock in memory, against a model', () => {
  beforeEach(() => {
    jest.useFakeTimers({ doNotFake: ['setImmediate', 'nextTick', 'queueMicrotask', 'Date'] });
  });
  afterEach(() => {
    jest.useRealTimers();
  });

  it('grants the same calls as the model, in any order', async () => {
    const key = fc.constantFrom(...KEYS);
    // Odd and even, so that no wait time ends together with `holdAtLeast`.
    const waitTime = fc.constantFrom(0, 11, 31, 10_001, Infinity);
    const holdAtLeast = fc.constantFrom(0, 0, 0, 20);
    const limit = fc.constantFrom(1, 1, 2, 3, Infinity, Infinity);
    const commands = [
      fc.tuple(key, waitTime, holdAtLeast, limit).map((parts) => new Acquire(...parts)),
      fc.tuple(key, waitTime, holdAtLeast, limit).map((parts) => new Acquire(...parts)),
      fc.nat(40).map((which) => new Release(which)),
      fc.nat(40).map((which) => new Release(which)),
      fc.nat(40).map((which) => new Abort(which)),
      key.map((name) => new ForceRelease(name)),
      fc.constantFrom(2, 10, 40).map((duration) => new PassTime(duration)),
    ];
    await fc.assert(
      fc.property(fc.commands(commands, { maxCommands: 60, size: 'max' }), async (sequence) => {
        // Timers of a failed run would disturb the shorter ones that are tried next.
        jest.clearAllTimers();
        const strategy = memoryLock()({ strategy: 'memory', get: neverAsked });
        const real: Real = { strategy, calls: [] };
        await fc.asyncModelRun(() => ({ model: new Model(), real }), sequence);
        const closed = strategy.close?.();
        await jest.advanceTimersByTimeAsync(1);
        await closed;
        expect(jest.getTimerCount()).toBe(0);
      }),
      { seed: 1, numRuns: 150 },
    );
  });
});

function neverAsked(): never {
  throw new Error('The strategy needs nothing of the application.');
}
