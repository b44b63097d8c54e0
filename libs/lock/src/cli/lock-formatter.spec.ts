import type { ListedLock, LockList } from '../contracts/lock-list.js';
import { formatInspection, formatLockList } from './lock-formatter.js';

function lock(key: string, label: string, host: string, held: number, waits: readonly number[]): ListedLock {
  const process = { host, pid: 4711, answers: true };
  return {
    key,
    strategy: 'default',
    holders: [{ label, process, held }],
    waiting: waits.length,
    waiters: waits.map((waited) => ({ process, waited, holds: [] })),
    rate: 0,
  };
}

function list(...locks: readonly ListedLock[]): LockList {
  return { locks, more: 0, processes: 6 };
}

const STUCK = lock('import:northwind', 'CatalogImport.run', 'worker-2', 372_000, [347_000, 3_000]);
const HELD = lock('cart:7', 'Cart.add', 'web-1', 9, []);

describe('the list in the terminal', () => {
  it('names the worst lock, the locks stuck behind it, and crowded ones', () => {
    const text = formatLockList(
      list(
        { ...STUCK, trouble: 'stuck' },
        {
          ...lock('catalog', 'CatalogPublisher.publish', 'web-1', 327_000, [4_200]),
          trouble: 'stuck behind',
          behind: 'import:northwind',
        },
        {
          ...lock('stock:42', 'StockService.order', 'web-2', 30, [2_600, 2_500]),
          trouble: 'crowded',
          rate: 12.3,
          usualHold: 110,
        },
        HELD,
        lock('cart:8', 'Cart.add', 'web-1', 9, []),
      ),
      false,
    );
    expect(text.split('\n')).toEqual([
      'import:northwind is stuck. 3 calls wait behind it.',
      '  LOCK               HOLDER                              HELD         WAITING   LONGEST',
      '! import:northwind   CatalogImport.run on worker-2       6 min 12 s         2   5 min 47 s',
      '  └ catalog          CatalogPublisher.publish on web-1   5 min 27 s         1   4.2 s',
      '  stock:42           StockService.order on web-2, 12/s   30 ms              2   2.6 s',
      '  and 2 more without waiters: --all',
      '',
    ]);
  });

  it('lists locks without waiters when it is told to', () => {
    expect(formatLockList(list(HELD), false)).toBe(
      'Nothing is stuck.\n  and 1 more without waiters: --all\n',
    );
    expect(formatLockList(list(HELD), true)).toContain('  cart:7   Cart.add on web-1   9 ms\n');
    expect(formatLockList(list(), true)).toBe('No lock is held.\n');
  });

  it.each([
    ['no lock', list()],
    ['a healthy lock', list(HELD)],
    ['a stuck lock', list({ ...STUCK, trouble: 'stuck' })],
  ])('says once which locks it can’t see, beside %s', (_what, locks) => {
    for (const all of [false, true])
      expect(
        formatLockList(locks, all, { factory: 'redisLock()' }).match(/can't see.*typeormLock/g),
      ).toHaveLength(1);
  });

  it('lists a long hold without waiters, such as a hung job', () => {
    const job = lock('settle', 'Settlement.run', 'web-1', 40_000, []);
    expect(formatLockList(list(job, HELD), false)).toMatch(
      /settle +Settlement\.run on web-1 +40 s\n {2}and 1 more/,
    );
  });

  it('does not say that locks have no waiters when it does not know them', () => {
    expect(formatLockList({ ...list(STUCK), more: 200 }, false)).toContain('  and 200 more: --all\n');
    expect(formatLockList({ ...list(STUCK), more: 200 }, true)).toContain('  and 200 more\n');
  });

  it('warns that leaders look stuck where no process can be asked', () => {
    const textOf = (holders: ListedLock['holders']) =>
      formatLockList(list({ ...STUCK, holders, trouble: 'stuck' }), false, { queriesProcesses: false });
    const unnamed = STUCK.holders.map((holder) => ({ ...holder, label: undefined }));
    expect(textOf(unnamed)).toContain('The lock of a leader election also looks stuck');
    // A holder's method is known only from a report that its process has written to the database, and a leader writes no such report.
    expect(textOf(STUCK.holders)).not.toContain('leader');
  });

  it('names a process that does not answer, and says when none does', () => {
    const holders = [{ process: { host: 'web-1', pid: 4711, answers: false }, held: 40_000 }];
    expect(formatLockList(list({ ...STUCK, holders }), false)).toContain(
      'process 4711 on web-1, which does not answer',
    );
    expect(formatLockList({ ...list(), processes: 0 }, false)).toMatch(/^No process answers/);
  });

  it('has no control characters, whatever the key', () => {
    expect(formatLockList(list({ ...STUCK, key: 'a\u001b[2J' }), false)).not.toContain('\u001b');
  });
});

describe('one lock in the terminal', () => {
  it('has a line for each of several holders, with their limits', () => {
    const holders = [
      { name: 'process 1 on web-1', heldFor: 4_200, remaining: 7_000, token: 18, limit: 5 },
      { name: 'process 2 on web-2', shared: true },
      { name: 'holdAtLeast of an earlier holder' },
    ];
    expect(formatInspection({ key: 'render:acme', held: true, holders, waiters: [] }).split('\n')).toEqual([
      'render:acme is held',
      '  holders  3',
      '    1. process 1 on web-1, for 4.2 s, token 18, lease ends in 7 s, limit: 5 calls',
      '    2. process 2 on web-2, limit: any number of shared calls',
      '    3. holdAtLeast of an earlier holder',
      '  queue    empty',
      '',
    ]);
  });

  it('lists the first waiters, in their order', () => {
    const waiters = Array.from({ length: 23 }, (_, place) => `call ${place}`);
    const lines = formatInspection({ key: 'stock:42', held: true, holders: [], waiters })
      .trimEnd()
      .split('\n');
    expect(lines.slice(0, 3)).toEqual(['stock:42 is held', '  queue    23', '    1. call 0']);
    expect(lines.slice(-2)).toEqual(['    20. call 19', '    and 3 more']);
  });

  it('has no control characters, whatever is in Redis', () => {
    const holders = [{ name: 'x\u001b[2J\nfree' }];
    expect(formatInspection({ key: 'stock:42', held: true, holders, waiters: [] })).toContain(
      'holder   x?[2J?free\n',
    );
  });
});
