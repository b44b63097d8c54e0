import { join } from 'node:path';
import type { LockTraits } from 'nestjs-distributed-lock';
import { describeLockStrategy, type StrategyUnderTest } from 'nestjs-distributed-lock/testing';
import { Arena } from '../../libs/lock/src/testing/strategy-contract/test-arena';
import { CONTRACT_CASES } from '../../libs/lock/src/testing/strategy-contract/describe-lock-strategy';
import { compiledWorker } from '../support/compiled-worker';
import { referenceLock } from './reference/reference-lock';
import { BUGS, type Bug, ReferenceStore } from './reference/reference-store';

const WORKER = compiledWorker(join(__dirname, 'reference/reference.worker.ts'));

/** A bug, the case that rejects it (the beginning of its title), and the reason that it must give. */
type Catch = readonly [bug: Bug, by: string, because: RegExp];

type Times = Pick<StrategyUnderTest, 'patience' | 'ttl'>;

const CAUGHT_IN_ONE_PROCESS: readonly Catch[] = [
  ['claims other traits', 'has exactly', /no more and no less/],
  ['grants every call', 'loses no update', /no two calls/],
  ['grants every call', 'is busy for every', /busy for another contender/],
  ['grants the holder again', 'is busy for every', /busy for another contender|busy for the holder itself/],
  ['has one lock for all keys', 'is busy for every', /another key is free/],
  ['gives every holder the same token', 'loses no update', /tokens rise/],
  ['gives falling tokens', 'loses no update', /tokens rise/],
  ['has no token', 'gives a safe integer', /as the traits say/],
  ['forgets every hundredth release', 'locks and unlocks', /all rounds end/],
  ['waits for ever', 'gives up after 200 ms, and', /in vain: the wait ends/],
  ['waits for ever', 'gives up after 200 ms in every', /in vain: the decorator/],
  ['says "unavailable" instead of "busy"', 'gives up after 200 ms, and', /names the key/],
  ['does not name the key in its errors', 'gives up after 200 ms, and', /names the key/],
  ['stays in the queue when it gives up', 'gives up after 200 ms, and', /free for the next/],
  ['waits although waitTime is 0', 'tries once when', /at most 500 ms/],
  ['waits although waitTime is 0', 'tries once in every', /at most 500 ms/],
  ['ignores an abort', 'stops waiting and leaves', /in vain: the wait ends/],
  ['ignores an abort', 'stops waiting in every', /run whose signal aborts stops waiting/],
  ['reports an abort as busy', 'stops waiting and leaves', /the abort ends the wait/],
  ['reports an abort as busy', 'stops waiting in every', /rejects with the signal's reason/],
  ['stays in the queue when it is aborted', 'stops waiting and leaves', /free for the next/],
  ['takes a lock with an aborted signal', 'takes no lock when', /the attempt fails/],
  ['serves the last first', 'serves 50 waiters', /in order of arrival/],
  ['grants every call', 'skips a waiter', /overtakes the waiters/],
  ['does not renew', 'renews the lease', /still busy|still has its lock/],
  ['shortens the lease by the wait', 'renews the lease', /does not shorten the lease/],
  [
    'releases the lock of its holder when it gives up',
    'gives up after 200 ms, and',
    /the holder keeps its lock|granted/, // a busy machine repeats the attempt, which then gets the lock
  ],
  ['never aborts its signal', 'tells the old holder after', /the signal of the old holder/],
  ['extends every lease, held or not', 'tells the old holder after', /the signal of the old/],
  ['extends a lost lease', 'tells the old holder after', /its extension fails/],
  ['fails on a late release', 'tells the old holder after', /belongs to another holder/],
  ['reports a forced release of a free lock', 'tells the old holder after', /the lock was free/],
  ['ignores the token of a forced release', 'frees only the holder with', /another token frees nothing/],
  ['frees all holders for the token of one', 'frees only the holder with', /the holder keeps its lock/],
  ['releases the lock of another holder', 'can be released again', /later holder is busy/],
  ['fails on a second release', 'can be released again', /released before/],
  ['aborts its signal when it releases', 'can be released again', /a release is no loss/],
  ['ignores case in keys', 'keeps keys apart', /CASE" is free/],
  ['ignores what comes after 255 characters', 'keeps keys apart', /2" is free/],
  ['ignores spaces at the end of keys', 'keeps keys apart', /end " is free/],
  ['ignores how a letter is written in Unicode', 'keeps keys apart', /\u0301" is free/],
  ['fails on spaces in keys', 'locks keys with any', /a space/],
  ['fails on long keys', 'locks keys with any', /too long/],
  ['never hands off a lock', 'hands off the lock at holdAtMost', /the next gets the lock/],
  ['aborts its signal when it releases', 'stays locked until', /a release is no loss/],
  ['grants every call', 'runs a job once', /the job runs once/],
  [
    'brings a released lock back by a late extension',
    'stays released',
    /in vain: all rounds end|free afterwards/,
  ],
  ['aborts its signal when it releases', 'stays released', /a release is no loss/],
  ['grants every call', 'is reentrant', /busy for others/],
  ['grants every call', 'locks out an un-awaited', /finds the lock busy/],
  ['grants the holder again', 'runs the calls of one', /one at a time/],
  ['grants every call', 'takes several locks', /one at a time/],
  ['never hands off a lock', 'takes several locks', /all calls get both locks/],
  ['has one lock for all keys', 'releases the first lock', /names the busy lock/],
  ['grants every call', 'keeps a lock that was taken', /busy until the commit/],
  ['keeps its waiters when it shuts down', 'rejects waiters', /in vain: the wait ends/],
  ['releases held locks when it shuts down', 'rejects waiters', /a new call does not wait/],
  ['leaves a listener on the signal of its caller', 'leaves no listener', /no listener is left/],
  ['remembers every lock', 'leaves nothing in', /nothing is left/],
  ['grants every call', 'grants 3 of 24', /no other call gets the lock/],
  ['gives falling tokens', 'grants 3 of 24', /tokens rise/],
  ['lets readers overtake a waiting writer', 'grants 6 readers', /no other call gets the lock/],
  ['grants nothing when a waiter gives up', 'grants waiting readers', /calls from 2 on get the lock/],
  ['ignores the limits of the holders', 'applies the smallest', /no other call gets the lock/],
  [
    'forces a release on one of several holders only',
    'takes the lock from all',
    /calls from 2 on get the lock/,
  ],
];

/** These bugs make a call end too early. They run alone, because a test that blocks the event loop would hide them. */
const CAUGHT_BY_THE_CLOCK: readonly Catch[] = [
  ['gives up too early', 'gives up after 200 ms, and', /at least 200 ms/],
  ['gives up too early', 'gives up after 200 ms in every', /at least 200 ms/],
  ['forgets holdAtLeast', 'stays locked until', /no waiter gets the lock before/],
  ['forgets holdAtLeast', 'keeps one place', /only the other place is free/],
];

const CAUGHT_BETWEEN_PROCESSES: readonly Catch[] = [
  ['grants every call', 'loses no update', /no two calls/],
  ['keeps the queue entries of killed processes', 'skips a waiter', /gets the lock or an error/],
  ['hands off a held lock when a waiter is killed', 'skips a waiter', /while it is held|before its release/],
  ['never expires a lease', 'hands off the lock of a paused', /gets the lock or an error/],
  ['expires leases too early', 'hands off the lock of a paused', /the lease expires|only after its release/],
  ['serves the last first', 'hands off the lock of a paused', /in order of arrival/],
  ['accepts an expired lease', 'ignores a grant', /after the others have released/],
  ['never aborts its signal', 'tells a holder that', /signal of the late holder/],
  ['releases the lock of another holder', 'tells a holder that', /later holder is busy/],
  ['extends a lost lease', 'tells a holder that', /late extension fails/],
  ['fails on a late release', 'tells a holder that', /belongs to another holder/],
  ['never expires a lease', 'hands off the lock of a killed', /the next gets the lock/],
  ['gives falling tokens', 'hands off the lock of a killed', /higher than that of the killed/],
  ['forgets holdAtLeast of a killed holder', 'hands off the lock of a killed', /kept until holdAtLeast/],
  ['expires all leases with the first', 'frees only the place', /no other call gets the lock/],
];

/** No strategy can break these: a control without a lock, and a check before the strategy is called. */
const WITHOUT_A_STRATEGY = ['protects counters that lose', 'rejects keys above'];

/**
 * Milliseconds. Most bugs show only when the patience ends, and the reference is fast. Processes on a busy machine are not.
 */
const PATIENCE = { process: 3_000, shared: 5_000 };

describe('the contract suite', () => {
  // Each of these has a store of its own, so several can wait at the same time.
  it.concurrent.each(CAUGHT_IN_ONE_PROCESS)('rejects a strategy that %s: "%s …"', (...caught) =>
    expectRejection('process', caught),
  );

  it.concurrent.each(CAUGHT_BETWEEN_PROCESSES)(
    'rejects, between processes, a strategy that %s: "%s …"',
    (...caught) => expectRejection('shared', caught),
  );

  it.concurrent.each<[Bug, RegExp]>([
    ['leaves its connection open', /ends by itself/],
    ['leaves a listener on its process', /no listener on its process[^]*SIGTERM/],
  ])('rejects a strategy that %s', async (bug, because) => {
    await withBug('shared', bug, async (arena) => {
      await arena.processContenders(1);
      await expect(arena.close()).rejects.toThrow(because);
    });
  });

  it.each(CAUGHT_BY_THE_CLOCK)('rejects a strategy that %s: "%s …"', (...caught) =>
    expectRejection('process', caught),
  );

  it('rejects no open promise of a failed case when it kills the processes of the case', async () => {
    const settled = jest.fn();
    await withBug('shared', 'never hands off a lock', async (arena) => {
      const [contender] = await arena.processContenders(1);
      await contender.acquire('taken');
      contender.acquire('taken').then(settled, settled);
    });
    expect(settled).not.toHaveBeenCalled();
  });

  it('has a bug for each of its cases, and a case for each bug', () => {
    const caught = [...CAUGHT_IN_ONE_PROCESS, ...CAUGHT_BY_THE_CLOCK, ...CAUGHT_BETWEEN_PROCESSES];
    const tried = [...WITHOUT_A_STRATEGY, ...caught.map(([, by]) => by)];
    const titles = CONTRACT_CASES.map(({ title }) => title);
    expect(titles.filter((title) => !tried.some((start) => title.startsWith(start)))).toEqual([]);
    const untried = BUGS.filter((bug) => !caught.some(([one]) => one === bug));
    expect(untried).toEqual(['leaves a listener on its process', 'leaves its connection open']);
  });
});

describe.each(['process', 'shared'] as const)('the contract suite with the scope %s', (scope) => {
  const store = new ReferenceStore();
  let port = 0;

  beforeAll(async () => {
    port = await store.open();
  });
  afterAll(() => store.close());

  describeLockStrategy(subjectOf(scope, store, () => port));
});

async function expectRejection(scope: LockTraits['scope'], [bug, by, because]: Catch): Promise<void> {
  const [contractCase] = CONTRACT_CASES.filter(({ title }) => title.startsWith(by));
  const rejectionWith = (times?: Times): Promise<string> =>
    withBug(scope, bug, contractCase.run, times).then(
      () => 'no rejection',
      (error: Error) => error.message,
    );
  let rejection = await rejectionWith();
  const patience = 6 * PATIENCE[scope];
  // On a busy machine, a lease can expire, and so free the lock that the bug should have kept.
  if (rejection === 'no rejection') rejection = await rejectionWith({ patience, ttl: 10_000 });
  // There, the patience or a lease can also end before the case has reached the bug.
  else if (!because.test(rejection) && /in vain|the lease expires some time/.test(rejection))
    rejection = await rejectionWith({ patience });
  expect(rejection).toMatch(because);
}

async function withBug(
  scope: LockTraits['scope'],
  bug: Bug,
  work: (arena: Arena) => Promise<void>,
  times: Times = { patience: PATIENCE[scope] },
): Promise<void> {
  const store = new ReferenceStore(bug);
  const port = await store.open();
  const arena = new Arena({ ...subjectOf(scope, store, () => port), ...times });
  try {
    await work(arena);
  } finally {
    await arena.abandon();
    await store.close();
  }
}

function subjectOf(scope: LockTraits['scope'], store: ReferenceStore, port: () => number): StrategyUnderTest {
  const traits: LockTraits = { scope, order: 'strict', fencing: true, limits: true };
  return {
    name: 'a correct strategy',
    traits,
    create: () => referenceLock({ port: port(), traits }),
    worker: {
      file: WORKER,
      env: () => ({ REFERENCE_PORT: String(port()), REFERENCE_TRAITS: JSON.stringify(traits) }),
    },
    leftovers: () => Promise.resolve(store.keys.filter((key) => key.startsWith('contract:'))),
    // Processes that start beside others on a busy machine can be late with a renewal.
    ttl: scope === 'shared' ? 2_000 : 1_500,
  };
}
