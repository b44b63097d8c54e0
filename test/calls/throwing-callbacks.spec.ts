/** Wherever the library calls the application's code, that code fails. The keys are free afterwards, and nothing reaches the process. */
import { Logger } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  afterCommit,
  DistributedLock,
  LockBusyError,
  LockEvents,
  LockModule,
  LockService,
  memoryLock,
  type LockInstrumentation,
  type LockModuleOptions,
  type LockStrategyFactory,
  type StrategyLease,
} from 'nestjs-distributed-lock';
import { finalize, firstValueFrom, interval, lastValueFrom } from 'rxjs';
import { eventually } from '../support/eventually';

const KEYS = ['a:1', 'b:1'];

let app: TestingModule;
let locks: LockService;
let runs: number;
let hits: number;
let fault: () => unknown;

const bad = (): never => ((hits += 1), fault() as never);
const work = async () => (runs += 1);
const pass: LockInstrumentation['wait'] = (_call, half) => half();
const turn = () => new Promise((resolve) => setImmediate(resolve));
const raise = (error: unknown): never => {
  throw error;
};

class Shop {
  @DistributedLock(KEYS)
  async one(_items: number[]) {
    return [await work()];
  }

  @DistributedLock(KEYS, { batch: 5 })
  async batch(_items: number[]) {
    return [await work()];
  }

  @DistributedLock((): string => bad())
  async byKey() {}

  @DistributedLock((): string[] => [bad(), bad()])
  async byKeys() {}
}

async function start(options: LockModuleOptions = {}) {
  const imports = [
    LockModule.forRoot({
      strategy: memoryLock(),
      shutdownTimeout: '100ms',
      defaults: { transaction: false },
      ...options,
    }),
  ];
  app = await (await Test.createTestingModule({ imports, providers: [Shop] }).compile()).init();
  locks = app.get(LockService);
  return app.get(Shop);
}

const around = (halves: Partial<LockInstrumentation>) => ({
  instrumentation: { wait: pass, hold: pass, ...halves },
});

function ownStrategy(changeLease: (lease: StrategyLease) => object): LockStrategyFactory {
  return (nest) => {
    const strategy = memoryLock()(nest);
    const acquire = strategy.acquire.bind(strategy);
    strategy.acquire = (request) =>
      acquire(request).then((lease) => Object.assign(lease, changeLease(lease)));
    return strategy;
  };
}

const badRelease = ownStrategy((lease) => {
  const release = lease.release.bind(lease);
  return { release: () => (void release(), bad()) };
});

async function expectFreeKeys() {
  await turn();
  expect((await locks.list()).locks.filter(({ holders, waiting }) => holders.length + waiting > 0)).toEqual(
    [],
  );
  for (const key of KEYS) expect(await locks.inspect(key)).toMatchObject({ held: false });
}

beforeEach(() => void (runs = hits = 0));
afterEach(async () => {
  Logger.overrideLogger(false);
  await app.close();
  jest.restoreAllMocks();
});

type Place = readonly [
  name: string,
  outcome: 'fulfilled' | 'rejected',
  runs: number,
  call: (shop: Shop) => Promise<unknown>,
  options?: LockModuleOptions,
];

const one = (shop: Shop) => shop.one([1]);
const batch = (shop: Shop) => shop.batch([1]);
const after: typeof pass = (_call, half) => half().then(bad);
const meanwhile: typeof pass = (_call, half) => (void half(), bad());
const listen = (listener: () => void) => {
  for (const name of ['waiting', 'acquired', 'released'] as const) app.get(LockEvents).on(name, listener);
};
const whileHeld = (call: Place[3]) => async (shop: Shop) => {
  const lease = await locks.acquire(KEYS[1]);
  return call(shop).finally(() => lease.release());
};

const PLACES: readonly Place[] = [
  ['the work', 'rejected', 0, () => locks.run(KEYS, bad)],
  ["a stream's source", 'rejected', 0, () => lastValueFrom(locks.observe(KEYS, bad))],
  ['a key function', 'rejected', 0, (shop) => shop.byKey()],
  ["a key function's list", 'rejected', 0, (shop) => shop.byKeys()],
  ['whenBusy', 'rejected', 0, whileHeld(() => locks.run(KEYS, work, { waitTime: 0, whenBusy: bad }))],
  ['afterCommit()', 'fulfilled', 0, () => locks.run(KEYS, () => afterCommit(bad))],
  ['a listener', 'fulfilled', 1, (shop) => (listen(bad), one(shop))],
  ["a strategy's release()", 'fulfilled', 1, one, { strategy: badRelease }],
  [
    "a strategy's release() at holdAtMost",
    'rejected',
    0,
    () => locks.run(KEYS, () => eventually('the release', () => hits > 0), { holdAtMost: 100 }),
    { strategy: badRelease },
  ],
  [
    "a strategy's extend()",
    'rejected',
    0,
    () => locks.run(KEYS, (lease) => lease.extend('1m')),
    { strategy: ownStrategy(() => ({ extend: bad })) },
  ],
  ['wait() at its start', 'rejected', 0, one, around({ wait: bad })],
  ['wait() during the wait', 'rejected', 0, one, around({ wait: meanwhile })],
  ['wait() after the grant', 'rejected', 0, one, around({ wait: after })],
  ['hold() at its start', 'rejected', 0, one, around({ hold: bad })],
  ['hold() during failing work', 'rejected', 0, () => locks.run(KEYS, bad), around({ hold: meanwhile })],
  ['hold() after the work', 'rejected', 1, one, around({ hold: after })],
  ["a batch's wait() at its start", 'rejected', 0, batch, around({ wait: bad })],
  [
    "a batch's wait() during the wait",
    'rejected',
    0,
    whileHeld(batch),
    around({ wait: (call, half) => (call.label === 'Shop.batch' ? meanwhile : pass)(call, half) }),
  ],
  ["a batch's wait() after the grant", 'fulfilled', 1, batch, around({ wait: after })],
  ["a batch's hold() at its start", 'fulfilled', 1, batch, around({ hold: bad })],
  ["a batch's hold() after the work", 'rejected', 1, batch, around({ hold: after })],
];

const logging = (call: Place[3]) => async (shop: Shop) => {
  const warned = jest.spyOn(process, 'emitWarning').mockImplementation();
  Logger.overrideLogger({ log: bad, warn: bad, error: bad });
  await call(shop);
  await eventually("Node's warning", () => warned.mock.calls.length > 0);
};
const fail = () => raise(new Error('failed'));

/** These return no promise. */
const SYNCHRONOUS_PLACES: readonly Place[] = [
  [
    "a stream's teardown",
    'fulfilled',
    0,
    () => firstValueFrom(locks.observe(KEYS, () => interval(1).pipe(finalize(bad)))),
  ],
  ['traceId()', 'rejected', 0, one, around({ traceId: bad })],
  ['the logger of a failed listener', 'fulfilled', 1, logging((shop) => (listen(fail), one(shop)))],
  [
    'the logger of a failed afterCommit()',
    'fulfilled',
    0,
    logging(() => locks.run(KEYS, () => afterCommit(fail))),
  ],
  [
    'the logger of a leader',
    'fulfilled',
    1,
    logging(() => locks.lead(KEYS[0], async () => void (await work()))),
  ],
];

describe.each<[string, () => unknown]>([
  ['throws', fail],
  ['rejects', async () => fail()],
  ['throws undefined', () => raise(undefined)],
  ['throws a bare object', () => raise(Object.create(null))],
])("when the application's code %s", (kind, given) => {
  beforeEach(() => void (fault = given));

  for (const [name, status, expectedRuns, call, options] of [
    ...PLACES,
    ...(kind === 'rejects' ? [] : SYNCHRONOUS_PLACES),
  ]) {
    it(`in ${name}, the keys are free and the call is ${status}`, async () => {
      const [outcome] = await Promise.allSettled([call(await start(options))]);
      await expectFreeKeys();
      expect([outcome.status, runs, hits > 0]).toEqual([status, expectedRuns, true]);
    });
  }

  it("in a strategy's rejectWaiters(), the application closes", async () => {
    const strategy: LockStrategyFactory = (nest) => {
      const inner = memoryLock()(nest);
      const [acquire, close] = [inner.acquire.bind(inner), inner.close?.bind(inner)];
      return { traits: inner.traits, acquire, close, rejectWaiters: bad };
    };
    await start({ strategy });
    const lease = await locks.acquire(KEYS);
    const waiter = locks.run(KEYS, work, { waitTime: '1m' }).catch(() => 'refused');
    await app.close();
    expect([await waiter, lease.isLost, hits]).toEqual(['refused', true, 1]);
  });
});

describe('an instrumentation', () => {
  const timeOut: typeof pass = (_call, half) => Promise.race([half(), turn().then(fail)]);

  it.each([false, null])('that is %s is none', async (instrumentation) => {
    const shop = await start({ instrumentation: instrumentation as never });
    expect([await one(shop), await batch(shop)]).toEqual([[1], [2]]);
  });

  it.each([one, batch])('times a wait out, and the work never runs: %p', async (call) => {
    await expect(whileHeld(call)(await start(around({ wait: timeOut })))).rejects.toThrow('failed');
    await expectFreeKeys();
    expect(runs).toBe(0);
  });

  it('times work out, which keeps its keys until it ends', async () => {
    await start(around({ hold: timeOut }));
    let finish!: () => void;
    await expect(locks.run(KEYS, () => new Promise<void>((resolve) => (finish = resolve)))).rejects.toThrow(
      'failed',
    );
    await expect(locks.acquire(KEYS, { waitTime: 0 })).rejects.toThrow(LockBusyError);
    finish();
    await expectFreeKeys();
  });

  it('that answers before it calls the work keeps the lock for it', async () => {
    let queued!: () => Promise<unknown>;
    await start(around({ hold: async (_call, half) => ((queued = half), 'accepted' as never) }));
    expect(await locks.run(KEYS, work)).toBe('accepted');
    expect(await locks.tryAcquire(KEYS)).toBeNull();
    expect(await queued()).toBe(1);
    await expectFreeKeys();
  });

  it('that answers for a batch keeps no lock', async () => {
    expect(await batch(await start(around({ hold: async () => 'accepted' as never })))).toBe('accepted');
    await expectFreeKeys();
    expect(runs).toBe(1);
  });

  it('that fails after the grant leaves no holdAtLeast behind', async () => {
    await start(around({ wait: (_call, half) => half().then(fail) }));
    await expect(locks.run(KEYS, work, { holdAtLeast: '1h' })).rejects.toThrow('failed');
    await expectFreeKeys();
  });

  it('that asks twice keeps only the lease that it passes on', async () => {
    await start(around({ wait: (_call, half) => half().then(half) }));
    await locks.run(KEYS, work, { shared: true });
    await expectFreeKeys();
  });

  it('can run refused work later, under its lock', async () => {
    let queued!: () => Promise<unknown>;
    await start(around({ hold: (_call, half) => ((queued = half), fail()) }));
    await expect(locks.run(KEYS, () => locks.inspect(KEYS[0]))).rejects.toThrow('failed');
    await expectFreeKeys();
    expect(await queued()).toMatchObject({ held: true });
    await expectFreeKeys();
  });

  it.each([one, batch])('can begin a refused wait later, without harm: %p', async (call) => {
    let queued!: () => Promise<unknown>;
    await expect(
      call(await start(around({ wait: (_call, half) => ((queued = half), fail()) }))),
    ).rejects.toThrow('failed');
    await queued();
    await expectFreeKeys();
    expect(runs).toBe(0);
  });

  it('can wrap the lease', async () => {
    await start(around({ wait: async (_call, half) => new Proxy((await half()) as object, {}) as never }));
    expect(await locks.run(KEYS, () => locks.inspect(KEYS[0]))).toMatchObject({ held: true });
  });

  it('is told if its wait() returns nothing', async () => {
    const shop = await start(around({ wait: async (_call, half) => void (await half()) as never }));
    await expect(one(shop)).rejects.toThrow('Return the result of waiting()');
    await expectFreeKeys();
  });
});

it('a listener that subscribes again hears each event once, and a removed one none', async () => {
  const shop = await start();
  const events = app.get(LockEvents);
  const once = () => {
    const off = events.on('acquired', () => {
      off();
      remove();
      if ((hits += 1) < 100) once();
    });
  };
  once();
  const remove = events.on('acquired', () => (hits += 1_000));
  await one(shop);
  expect(hits).toBe(KEYS.length);
});
