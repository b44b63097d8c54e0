import { Test, type TestingModule } from '@nestjs/testing';
import { LockModule, LockService, type LockStrategyFactory } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { describeOnDatabases } from '../support/typeorm/lock-bench';
import { LockWatch } from '../../libs/lock/src/observe/watch/lock-watch';
import type { Overview } from '../../libs/lock/src/observe/watch/model/dashboard.types';

interface Server {
  readonly locks: LockService;
  readonly watch: LockWatch;
}

const LONG = { ttl: 600_000, waitTime: 600_000 };

const byKey = (locks: readonly { readonly key: string }[] = []) =>
  locks.toSorted((one, other) => one.key.localeCompare(other.key));

describeOnDatabases('the watch over the locks of two servers', (bench, isPostgres) => {
  const apps: TestingModule[] = [];
  afterEach(async () => {
    jest.restoreAllMocks();
    await Promise.all(apps.splice(0).map((app) => app.close()));
  });

  async function server(strategy: LockStrategyFactory): Promise<Server> {
    const app = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy, shutdownTimeout: 0 })],
      providers: [{ provide: DataSource, useValue: await bench.openDataSource() }],
    }).compile();
    app.useLogger(false);
    apps.push(await app.init());
    return { locks: app.get(LockService), watch: app.get(LockWatch) };
  }

  const two = async (strategy: LockStrategyFactory) =>
    [await server(strategy), await server(strategy)] as const;

  /** With a search, the overview is never an earlier one. */
  const shows = ({ watch }: Server, what: string, condition: (overview: Overview) => boolean) =>
    eventually(what, async () => condition(await watch.overview('none')));

  function passMinute(): void {
    const now = performance.now.bind(performance);
    jest.spyOn(performance, 'now').mockImplementation(() => now() + 60_000);
  }

  describe.each([
    ['typeormLock', () => typeormLock()],
    ['sqlLock', () => sqlLock({ url: bench.server.url })],
  ])('with %s', (name, strategy) => {
    it('shows its own stuck lock, for which only the other server waits', async () => {
      const [holder, waiter] = await two(strategy());
      const lease = await holder.locks.acquire('import', LONG);
      passMinute();
      const waiting = waiter.locks.run('import', () => undefined, LONG);
      await shows(
        holder,
        'it is stuck',
        ({ troubled }) => troubled[0]?.trouble === 'stuck' && troubled[0].waiting === 1,
      );
      await lease.release();
      await waiting;
    });

    it('shows the runs of the other server, and takes no own run for one', async () => {
      const [here, there] = await two(strategy());
      const job = ({ locks }: Server, key: string) =>
        locks.run(key, () => undefined, { whenBusy: 'skip', holdAtLeast: 600_000 });
      await job(there, `theirs-of-${name}`);
      for (const key of ['theirs', 'own', 'own']) await job(here, `${key}-of-${name}`);
      expect((await here.watch.overview()).jobs).toMatchObject([
        { runs: [{}], elsewhere: [] },
        { runs: [], elsewhere: [expect.any(Number)] },
      ]);
    });

    it('shows a lock as released after a forced release', async () => {
      const { locks, watch } = await server(strategy());
      const lease = await locks.acquire('forced');
      await locks.forceRelease('forced');
      await eventually('it is lost', () => lease.isLost);
      await lease.release();
      expect((await watch.overview()).troubled).toMatchObject([{ key: 'forced', isReleased: true }]);
    });
  });

  it('does not count the wait of the other server’s holder as held', async () => {
    const [here, there] = await two(typeormLock());
    const first = await here.locks.acquire('report');
    const waiting = there.locks.acquire('report', LONG);
    await eventually('it waits', async () => (await here.locks.inspect('report')).waiters.length === 1);
    await expect(here.locks.acquire('report', { waitTime: 500 })).rejects.toMatchObject({
      code: 'LOCK_BUSY',
    });
    const releasedAt = Date.now();
    await first.release();
    const second = await waiting;
    const [holder] = (await here.locks.inspect('report')).holders;
    // MySQL and MariaDB don't tell.
    if (isPostgres) expect(holder?.heldFor).toBeLessThanOrEqual(Date.now() - releasedAt + 2);
    else expect(holder).toEqual({ name: expect.any(String) as unknown });
    await second.release();
  });

  it('lists and releases the locks of the other server with sqlLock, and no closed ones', async () => {
    const [here, there] = await two(sqlLock({ url: bench.server.url }));
    for (const key of ['@tick:1-2:job', 'closed'])
      await there.locks.run(key, () => undefined, { holdAtLeast: 600_000 });
    const leases = [await there.locks.acquire('stock:1', LONG), await here.locks.acquire('stock:2', LONG)];
    const [theirs] = leases;
    const remote = { token: theirs?.token, process: { pid: process.pid, answers: true, isAsked: false } };
    const both = [
      { key: 'stock:1', holders: [remote] },
      { key: 'stock:2', holders: [{ label: 'LockService.acquire' }] },
    ];
    expect(byKey((await here.locks.list()).locks)).toMatchObject(both);
    expect(await here.locks.list({ limit: 1 })).toMatchObject({ locks: [{}], more: 1 });
    expect((await here.locks.list({ search: 'K:1' })).locks).toMatchObject([{ key: 'stock:1' }]);
    expect((await here.locks.list({ search: `process ${process.pid}` })).locks).toHaveLength(2);
    expect(byKey((await here.watch.overview()).held)).toMatchObject(both);
    await eventually(
      'it can be released',
      async () => (await here.watch.lock('stock:1'))?.mayRelease === true,
    );
    expect(await here.watch.release('stock:1', theirs?.token ?? 0)).toBe('released');
    // Its holder has not heard of it yet.
    await eventually(
      'it is free there',
      async () => (await there.watch.lock('stock:1'))?.lane.holders.length !== 1,
    );
    await Promise.all(leases.map((lease) => lease.release()));
  });

  it('shows its own holder as released by the other server with sqlLock', async () => {
    const [here, there] = await two(sqlLock({ url: bench.server.url }));
    const lease = await here.locks.acquire('export', LONG);
    const waiting = there.locks.acquire('export', LONG);
    expect(await there.watch.release('export', lease.token ?? 0)).toBe('released');
    const next = await waiting;
    await expect(lease.extend(2 * LONG.ttl)).rejects.toThrow('it was released by force');
    const released = [{ key: 'export', trouble: 'lost', isReleased: true }];
    expect((await here.watch.overview('none')).troubled).toMatchObject(released);
    await lease.release();
    expect((await here.watch.overview('none')).troubled).toMatchObject(released);
    await next.release();
  });

  it('takes no leader on the other server for stuck with sqlLock', async () => {
    const [here, there] = await two(sqlLock({ url: bench.server.url }));
    const lease = await there.locks.acquire('feed', LONG);
    await bench.dataSource.query('UPDATE distributed_lock_lease SET taken_at = taken_at - 60000');
    const abort = new AbortController();
    const following = here.locks.lead('feed', () => Promise.resolve(), { signal: abort.signal });
    await shows(here, 'it follows', ({ held }) => held?.[0]?.waiting === 1);
    abort.abort();
    await Promise.all([following, lease.release()]);
  });
});
