import { once, setMaxListeners } from 'node:events';
import { type INestApplication, Injectable } from '@nestjs/common';
import { DistributedLock, leaseLock, LockService } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { LeaseTable } from '../../libs/lock/src/sql/lease-table';
import { command } from '../managed/support';
import { eventually } from '../support/eventually';
import { DATABASES, outcome, lockRequest } from '../support/typeorm/lock-bench';
import { openDataSource } from '../support/typeorm/lock-data-source';
import { DashboardPage, pass } from './dashboard-page';

type Work = () => Promise<void>;

/** The tests move the clock, which holders and waiters must outlast. */
const LONG = { ttl: 900_000, waitTime: 900_000 };
const NOTICES = "distributed_lock_lease WHERE id LIKE 'notice%'";

@Injectable()
class Exports {
  @DistributedLock('job:export:<id>', LONG)
  run(id: number, work: Work): Promise<void> {
    return id > 0 ? work() : Promise.resolve();
  }
}

function exportsOn(dashboard: DashboardPage) {
  const run = (app: INestApplication, id = 1) => dashboard.hang((work) => app.get(Exports).run(id, work));
  /** Starts calls, and resolves when their server counts that many waiters. */
  async function queue(app: INestApplication, calls: number): Promise<void> {
    for (let call = 0; call < calls; call += 1) run(app);
    await eventually(`${calls} wait`, async () => {
      return (await app.get(LockService).inspect('job:export:1')).waiters.length >= calls;
    });
  }
  return { run, queue };
}

describe.each(DATABASES)('the calls of another server with sqlLock on $database', (database) => {
  const dashboard = new DashboardPage('sqlLock', () => database.start());
  const { run, queue } = exportsOn(dashboard);
  const countNotices = async () => (await dashboard.sql<unknown[]>(`SELECT id FROM ${NOTICES}`)).length;

  it('show as stuck, with every waiter, on the page and in the CLI', async () => {
    const [holding, looking] = [await dashboard.start(Exports), await dashboard.start(Exports)];
    await run(holding).entered;
    await queue(holding, 5);
    pass(35);
    await dashboard.open(looking);
    await dashboard.headline('job:export:1 is stuck. 5 calls wait behind it.');
    expect(await dashboard.text('.holder')).toContain('Exports.run on web-1');
    await queue(looking, 2);
    await dashboard.headline('job:export:1 is stuck. 7 calls wait behind it.');
    pass(5);
    const cli = async (...args: string[]) =>
      (await command([...args, '--timeout', '1m'], { DATABASE_URL: dashboard.store.url })).printed;
    await eventually('the CLI lists all', async () => {
      return (await cli('list')).startsWith('job:export:1 is stuck. 7 calls wait behind it.');
    });
    await eventually('it inspects all', async () =>
      /lease .*queue +7\n/s.test(await cli('inspect', 'job:export:1')),
    );
  });

  it('get no all-clear and no exact count if their server posts no notices', async () => {
    const silent = sqlLock({ url: dashboard.store.url })({
      strategy: 'default',
      get: () => undefined as never,
    });
    try {
      await silent.acquire(lockRequest('job:export:1', LONG));
      await dashboard.sql('UPDATE distributed_lock_lease SET taken_at = taken_at - 60000');
      const looking = await dashboard.start(Exports);
      await dashboard.open(looking);
      await dashboard.headline('Not all locks were checked.');
      expect(await dashboard.text('footer')).toContain(
        'has not reported whether calls wait for job:export:1',
      );
      await queue(looking, 2);
      await dashboard.headline('job:export:1 is stuck. At least 2 calls wait behind it.');
    } finally {
      await silent.close?.();
    }
  });

  it('no longer count as waiting once their lock is free, although their notice is still there', async () => {
    const [holding, looking] = [await dashboard.start(Exports), await dashboard.start(Exports)];
    const waiting = async () => (await looking.get(LockService).list()).locks.map((lock) => lock.waiting);
    const lease = await holding.get(LockService).acquire('report', LONG);
    const calls = [1, 2, 3].map(() => holding.get(LockService).run('report', () => undefined, LONG));
    pass(5);
    await eventually('three wait', async () => (await waiting()).join() === '3');
    const deleting = jest.spyOn(LeaseTable.prototype, 'deleteNotices').mockReturnValue('SELECT 1');
    await Promise.all([lease.release(), ...calls]);
    await eventually(
      'the lock is free',
      async () => !(await looking.get(LockService).inspect('report')).held,
    );
    expect([await countNotices(), (await waiting()).filter(Boolean)]).toEqual([1, []]);
    deleting.mockRestore();
    await dashboard.sql(`DELETE FROM ${NOTICES}`);
  });

  it('keep their locks and take others while their notices are blocked, and leave no row', async () => {
    const app = await dashboard.start(Exports);
    const locks = app.get(LockService);
    const lease = await locks.acquire('report', LONG);
    pass(5);
    await eventually('it has a notice', async () => (await countNotices()) === 1);
    const [{ id }] = await dashboard.sql<[{ id: string }]>(`SELECT id FROM ${NOTICES}`);
    const blocker = await openDataSource(dashboard.store.url);
    await blocker.transaction(async (manager) => {
      await manager.query(`SELECT id FROM distributed_lock_lease WHERE id = '${id}' FOR UPDATE`);
      // Longer than the pause between two posts.
      for (const end = Date.now() + 3_000; Date.now() < end;) {
        expect(await outcome(locks.run('other', () => lease.extend(LONG.ttl), LONG))).toBe('fine');
      }
    });
    await blocker.destroy();
    await lease.release();
    await eventually('the notice is gone', async () => (await countNotices()) === 0);
  });
});

describe('what a page says of servers that it knows only in part', () => {
  const dashboard = new DashboardPage('sqlLock');
  const { run, queue } = exportsOn(dashboard);

  it('limits "no call waits" and "no lock was used" to its own server', async () => {
    const [other, looking] = [await dashboard.start(Exports), await dashboard.start(Exports)];
    await other.get(Exports).run(2, () => Promise.resolve());
    await dashboard.open(looking);
    await dashboard.headline('Nothing is stuck. This server has not used a lock yet.');
    await run(looking).entered;
    await dashboard.headline('Nothing is stuck. No call waits on this server.');
    await dashboard.open(looking, '#lock=job:export:1');
    await dashboard.page.getByRole('button', { name: 'Release…' }).click();
    await dashboard.page.getByText('No call waits for it on this server.').waitFor();
  });

  it('finds a stuck lock among the followers of many leaders', async () => {
    const [leading, holding, looking] = [
      await dashboard.start(),
      await dashboard.start(Exports),
      await dashboard.start(),
    ];
    const abort = new AbortController();
    const { signal } = abort;
    const work = () => once(signal, 'abort').then(() => undefined);
    const lead = (app: INestApplication) =>
      Array.from({ length: 55 }, (_, id) =>
        app.get(LockService).lead(`feed:${id}`, work, { signal, ttl: LONG.ttl }),
      );
    setMaxListeners(0, signal);
    const leaders = lead(leading);
    await eventually('all lead', async () => (await looking.get(LockService).list()).locks.length === 55);
    leaders.push(...lead(holding));
    try {
      await run(holding).entered;
      await queue(holding, 1);
      pass(35);
      await dashboard.open(looking);
      await dashboard.headline('job:export:1 is stuck. 1 call waits behind it.');
    } finally {
      abort.abort();
      await Promise.all(leaders);
    }
  });

  it('gives no all-clear, and calls no key free, with a store that tells nothing of other servers', async () => {
    await dashboard.start();
    const store = {
      take: () => Promise.resolve({ isTaken: true }),
      renew: () => Promise.resolve(true),
      release: () => Promise.resolve(),
    };
    const app = await dashboard.startWith(leaseLock(() => store));
    await dashboard.open(app);
    await dashboard.headline('Other servers were not checked. This server sees no stuck lock.');
    await dashboard.open(app, '#lock=report');
    await dashboard.headline('report is not held by this server');
  });
});
