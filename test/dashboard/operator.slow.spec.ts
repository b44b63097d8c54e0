import { ConflictException, type INestApplication, Injectable, NotFoundException } from '@nestjs/common';
import { Cron } from '@nestjs/schedule';
import { DistributedLock, ExclusiveJob, LockService } from 'nestjs-distributed-lock';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { outcome } from '../support/typeorm/lock-bench';
import { DashboardPage, pass, PHONE } from './dashboard-page';

type Work = () => Promise<void>;

/** The tests move the clock, which holders and waiters must outlast. */
const LONG = { ttl: 900_000, waitTime: 900_000 };
const nothing: Work = () => Promise.resolve();

@Injectable()
class Shop {
  @DistributedLock('stock:<id>', LONG)
  sell(id: number, work: Work): Promise<void> {
    return id > 0 ? work() : Promise.resolve();
  }

  @DistributedLock('stock:<id>', { waitTime: 200 })
  hurry(id: number): Promise<number> {
    return Promise.resolve(id);
  }

  @DistributedLock('coupon', { whenBusy: 'skip' })
  redeem(error: Error): Promise<void> {
    return Promise.reject(error);
  }

  @ExclusiveJob('settle', { ttl: 900_000, oncePerTick: false })
  settle(work: Work): Promise<void> {
    return work();
  }

  @Cron('0 0 1 1 *')
  @DistributedLock('report', { whenBusy: 'skip', holdAtLeast: 0 })
  report(): Promise<void> {
    return Promise.reject(new NotFoundException());
  }
}

function operator(strategy: ConstructorParameters<typeof DashboardPage>[0]) {
  const dashboard = new DashboardPage(strategy);
  const sell = (app: INestApplication, id: number) => dashboard.hang((work) => app.get(Shop).sell(id, work));
  const button = (name: string) => dashboard.page.getByRole('button', { name, exact: true });
  const waitFor = (app: INestApplication, calls: number) =>
    eventually(`${calls} wait`, async () => {
      const { locks } = await app.get(LockService).list();
      return locks.reduce((all, { waiting }) => all + waiting, 0) >= calls;
    });
  async function release(): Promise<void> {
    await button('Release…').click();
    await button('Release').click();
    await dashboard.page.getByRole('status').getByText('Released').waitFor();
  }
  return { dashboard, sell, button, waitFor, release };
}

describe('the page with typeormLock', () => {
  const { dashboard, sell, button, waitFor, release } = operator('typeormLock');

  async function eightHang(): Promise<INestApplication> {
    const app = await dashboard.start(Shop);
    for (let id = 1; id <= 8; id += 1) await sell(app, id).entered;
    return app;
  }

  it('names eight hung calls as the cause of failures, on every server', async () => {
    const app = await eightHang();
    for (const id of [21, 22, 23]) expect(await outcome(app.get(Shop).hurry(id))).toBe('LOCK_UNAVAILABLE');
    pass(95);
    for (const server of [app, await dashboard.start()]) {
      await dashboard.open(server);
      await dashboard.headline(
        /^8 slow calls keep the connections on web-1.* 3 other calls got none\. Shop\.sell has held stock:/,
      );
      expect(await dashboard.page.getByText('stuck, and keeps a connection').count()).toBe(8);
    }
  });

  it('blames no free key whose calls wait for a connection', async () => {
    const app = await eightHang();
    for (let call = 0; call < 3; call += 1) sell(app, 21);
    await waitFor(app, 3);
    pass(3);
    await dashboard.open(app);
    await dashboard.headline(/^8 slow calls keep the connections on web-1.* 3 other calls got none/);
    expect(await dashboard.text('.card')).not.toContain('crowded');
  });

  it('warns while eight slow calls keep all connections, before another call comes', async () => {
    const app = await eightHang();
    pass(10);
    for (const server of [app, await dashboard.start()]) {
      await dashboard.open(server);
      await dashboard.headline(/^8 slow calls keep the connections on web-1.* The next call there gets none/);
    }
  });

  it('is calm while seven slow calls leave a connection free', async () => {
    const app = await dashboard.start(Shop);
    for (let id = 1; id <= 7; id += 1) await sell(app, id).entered;
    pass(95);
    await dashboard.open(app);
    await dashboard.headline('Nothing is stuck.');
  });

  it('names the keys for which all connections of a server wait, and no free key', async () => {
    const [first, second, waiting] = [
      await dashboard.start(Shop),
      await dashboard.start(Shop),
      await dashboard.start(Shop),
    ];
    for (let id = 1; id <= 8; id += 1) await sell(id % 2 === 0 ? first : second, id).entered;
    for (let id = 1; id <= 8; id += 1) sell(waiting, id);
    await eventually('eight sessions wait', async () => {
      return (await dashboard.sql<unknown[]>('SELECT 1 FROM pg_locks WHERE NOT granted')).length === 8;
    });
    for (let call = 0; call < 3; call += 1) sell(waiting, 24);
    await waitFor(waiting, 11);
    pass(5);
    for (const server of [waiting, first]) {
      await dashboard.open(server);
      await dashboard.headline(
        /^8 slow calls keep the connections on web-1.* They wait for stock:1, stock:2, stock:3 and 5 more\. 3 other calls got none/,
      );
      expect(await dashboard.text('.card')).not.toContain('crowded');
    }
  });

  it('does not call a free key crowded while other queries use up the pool', async () => {
    const app = await dashboard.start(Shop);
    await app.get(Shop).sell(1, nothing);
    for (let query = 0; query < 10; query += 1)
      await dashboard.hang((work) => app.get(DataSource).transaction(work)).entered;
    for (let call = 0; call < 3; call += 1) sell(app, 24);
    await waitFor(app, 3);
    pass(3);
    await dashboard.open(app);
    await dashboard.headline(/^3 calls wait for stock:24\. No holder was found/);
  });

  it('says what it lacks of a call that holds more keys than its server reports', async () => {
    const [holding, looking] = [await dashboard.start(), await dashboard.start()];
    const keys = Array.from({ length: 120 }, (_, id) => `import:${100 + id}`);
    await dashboard.hang((work) => holding.get(LockService).run(keys, work, LONG)).entered;
    pass(5);
    await dashboard.open(looking);
    await dashboard.page.getByText('and 100 more', { exact: true }).waitFor();
    expect(await dashboard.text('footer')).toMatch(/web-1 \(\d+\) holds 70 more locks than it reports/);
    dashboard.hang((work) => looking.get(LockService).run('import:177', work, LONG));
    await dashboard.open(looking, '#lock=import:177');
    await dashboard.page
      .getByText(/No server has reported this holder.* this page can't release it/)
      .waitFor();
  });

  it('counts no earlier failures for a full pool among those of an outage', async () => {
    const app = await eightHang();
    const failThree = async (): Promise<void> => {
      for (const id of [21, 22, 23]) expect(await outcome(app.get(Shop).hurry(id))).toBe('LOCK_UNAVAILABLE');
    };
    await failThree();
    pass(2);
    await dashboard.open(app);
    await dashboard.headline(/3 other calls got none/);
    await dashboard.store.kill();
    try {
      await dashboard.headline('The database does not answer.');
      await failThree();
      await dashboard.page
        .getByText(/^3 calls failed with LOCK_UNAVAILABLE on this server in the last \d/)
        .waitFor();
    } finally {
      await dashboard.restartStore();
    }
  });

  it('says that the database is down, and afterwards that calls have failed', async () => {
    const app = await dashboard.start(Shop);
    await dashboard.open(app);
    await dashboard.headline('Nothing is stuck.');
    await dashboard.store.kill();
    try {
      for (const id of [1, 2, 3]) expect(await outcome(app.get(Shop).hurry(id))).toBe('LOCK_UNAVAILABLE');
      await dashboard.headline('The database does not answer.');
    } finally {
      await dashboard.restartStore();
    }
    await dashboard.headline('3 calls failed with LOCK_UNAVAILABLE in the last minute.');
    pass(70);
    await dashboard.headline('Nothing is stuck.');
  });

  it('shows and releases the holder of another server, with the waiters of a third', async () => {
    const [holding, waiting, looking] = [
      await dashboard.start(Shop),
      await dashboard.start(Shop),
      await dashboard.start(),
    ];
    await sell(holding, 7).entered;
    const waiters = Array.from({ length: 5 }, () => sell(waiting, 7));
    await waitFor(waiting, 5);
    pass(58);
    for (const server of [holding, looking]) {
      await dashboard.open(server);
      await dashboard.headline('stock:7 is stuck. 5 calls wait behind it.');
    }
    await dashboard.page.getByRole('link', { name: 'stock:7' }).click();
    await dashboard.page.getByText(/Shop\.sell on web-1.* has held it for/).waitFor();
    expect(await dashboard.page.locator('.queued', { hasText: 'Shop.sell' }).count()).toBe(5);
    await release();
    await Promise.race(waiters.map(({ entered }) => entered));
    await dashboard.headline(/Shop\.sell on web-1.* still runs without it/);
  });

  it('names the next step for a stuck holder without a button', async () => {
    const app = await dashboard.start(Shop);
    await sell(app, 7).entered;
    sell(app, 7);
    await waitFor(app, 1);
    pass(40);
    await dashboard.open(app, '#lock=stock:7', 'viewer');
    await dashboard.page.getByText('use npx nestjs-distributed-lock release with the key stock:7').waitFor();
    expect(await button('Release…').count()).toBe(0);
  });

  it('keeps the focus on its lock when a row above ends', async () => {
    const app = await dashboard.start(Shop);
    const holders = [];
    for (const id of [61, 62, 63]) await holders[holders.push(sell(app, id)) - 1].entered;
    pass(40);
    await dashboard.open(app);
    await dashboard.page.getByRole('link', { name: 'stock:62' }).focus();
    await holders[0].end();
    await dashboard.page.getByRole('link', { name: 'stock:61' }).waitFor({ state: 'detached' });
    expect(await dashboard.text(':focus')).toBe('stock:62');
  });
});

describe('the page with redisLock', () => {
  const { dashboard, sell, waitFor, release } = operator('redisLock');

  /** Twenty calls have taken a minute each, and now one hangs. */
  async function hangAfterSlowSpell(): Promise<INestApplication> {
    const app = await dashboard.start(Shop);
    const slow = Array.from({ length: 20 }, (_, id) => sell(app, 100 + id));
    await Promise.all(slow.map(({ entered }) => entered));
    pass(60);
    await Promise.all(slow.map((call) => call.end()));
    await sell(app, 7).entered;
    return app;
  }

  it('is not calm while calls wait behind a hang after a slow spell', async () => {
    const app = await hangAfterSlowSpell();
    for (let call = 0; call < 14; call += 1) sell(app, 7);
    await waitFor(app, 14);
    pass(35);
    await dashboard.open(app);
    await dashboard.headline(/^stock:7 is crowded\. 14 calls wait, and its holder has had it for/);
  });

  it('is not calm while calls time out behind a hang after a slow spell', async () => {
    const app = await hangAfterSlowSpell();
    expect(await outcome(app.get(Shop).hurry(7))).toBe('LOCK_BUSY');
    pass(2);
    await dashboard.open(app);
    await dashboard.headline(/^stock:7 is crowded\. 1 call was turned away, and its holder has had it for/);
  });

  it('is not calm while a job hangs in its first run, and later ticks are skipped', async () => {
    const app = await dashboard.start(Shop);
    await dashboard.hang((work) => app.get(Shop).settle(work)).entered;
    await app.get(Shop).settle(nothing);
    pass(40);
    await dashboard.open(app);
    await dashboard.headline('Nothing is stuck.');
    await app.get(Shop).settle(nothing);
    await dashboard.headline(/^settle is crowded\. 2 calls were turned away/);
  });

  it('shows a whole key first, and returns to the search from its lock', async () => {
    const app = await dashboard.start();
    const locks = app.get(LockService);
    const ids = Array.from({ length: 500 }, (_, at) => 500 - at);
    await Promise.all(
      ids.map((id) => dashboard.hang((work) => locks.run(`import:${id}`, work, LONG)).entered),
    );
    expect((await locks.list({ search: 'Import:02', limit: 1 })).locks).toMatchObject([{ key: 'import:2' }]);
    await dashboard.open(app, '#find=import:1');
    await dashboard.page.getByText(/and \d+ more/).waitFor();
    expect(await dashboard.text('.card a')).toBe('import:1');
    await dashboard.page.locator('.card a').first().click();
    await dashboard.headline('import:1 is held');
    await dashboard.page.keyboard.press('Escape');
    await dashboard.page.getByText(/and \d+ more/).waitFor();
    expect(await dashboard.page.getByRole('searchbox').inputValue()).toBe('import:1');
  });

  it('names a released call that no other call had waited for, and drops the notice', async () => {
    const app = await dashboard.start(Shop);
    await app.get(Shop).sell(1, nothing);
    await sell(app, 7).entered;
    await dashboard.open(app, '#lock=stock:7');
    await release();
    await dashboard.headline(/^stock:7 was released\. Shop\.sell on web-1 still runs without it/);
    await dashboard.page.getByText('Released the lock').waitFor({ state: 'hidden' });
  });

  it('puts a failed job and a crowded lock before a release', async () => {
    const app = await dashboard.start(Shop);
    await sell(app, 7).entered;
    await dashboard.open(app, '#lock=stock:7');
    await release();
    await sell(app, 8).entered;
    expect(await outcome(app.get(Shop).hurry(8))).toBe('LOCK_BUSY');
    await expect(app.get(Shop).report()).rejects.toThrow();
    await dashboard.open(app);
    await dashboard.headline('report failed.');
    pass(2);
    await dashboard.page.locator('.card a').first().getByText('stock:8').waitFor();
  });

  it('does not call a key unused that the history has dropped', async () => {
    const app = await dashboard.start();
    // The history would keep a key whose call has had to wait, so no time may pass, even on a busy machine.
    const clock = jest.spyOn(performance, 'now').mockReturnValue(performance.now());
    for (let id = 1; id <= 300; id += 1) await app.get(LockService).run(`import:${id}`, nothing);
    clock.mockRestore();
    for (const address of ['#find=import:44', '#find=import:4', '#lock=import:4']) {
      await dashboard.page.goto('about:blank');
      await dashboard.open(app, address);
      await dashboard.page.getByText('remembers only its last 256 calls').waitFor();
      expect(await dashboard.text('main')).not.toMatch(/not used lately|No lock matches/);
    }
  });

  it('opens the first match of the typed text at Enter', async () => {
    const app = await dashboard.start(Shop);
    for (const id of [7, 8, 81]) await sell(app, id).entered;
    await dashboard.open(app, '#find=stock:7');
    await dashboard.page.getByRole('link', { name: 'stock:7' }).waitFor();
    await dashboard.page.getByRole('searchbox').fill('stock:8');
    await dashboard.page.keyboard.press('Enter');
    await dashboard.headline('stock:8 is held');
    await dashboard.page.keyboard.press('Escape');
    await dashboard.page.getByRole('link', { name: 'stock:81' }).waitFor();
  });

  it('still names a released call when the next holder hangs, too', async () => {
    const app = await dashboard.start(Shop);
    await sell(app, 7).entered;
    const next = sell(app, 7);
    sell(app, 7);
    await waitFor(app, 2);
    await app.get(LockService).forceRelease('stock:7');
    await next.entered;
    pass(40);
    await dashboard.open(app, '#lock=stock:7');
    await dashboard.headline(/^stock:7 is stuck\. Shop\.sell on web-1 still runs without it/);
    await dashboard.open(app);
    await dashboard.page.getByText('released, still runs').waitFor();
  });

  it('takes a throw for a failed job only with ExclusiveJob or a schedule', async () => {
    const app = await dashboard.start(Shop);
    const shop = app.get(Shop);
    const conflict = () => Promise.reject(new ConflictException());
    await Promise.allSettled([
      shop.redeem(new ConflictException()).catch(() => shop.redeem(new RangeError('sold out'))),
      app.get(LockService).run('gift', conflict, { whenBusy: 'skip' }),
    ]);
    await dashboard.open(app);
    await dashboard.page.getByRole('link', { name: 'coupon' }).waitFor();
    await dashboard.headline('Nothing is stuck.');
    await Promise.allSettled([shop.settle(conflict), shop.report()]);
    await dashboard.headline('report failed. 1 more job is in trouble.');
  });

  it('has words, counts, whole templates and large links on the smallest phone', async () => {
    const app = await dashboard.start(Shop);
    for (const id of [7, 8]) await sell(app, id).entered;
    for (const id of [7, 7, 8]) await outcome(app.get(Shop).hurry(id));
    sell(app, 7);
    await app.get(LockService).run('subscription:1', nothing);
    await waitFor(app, 1);
    pass(40);
    await dashboard.page.setViewportSize({ ...PHONE, width: 320 });
    await dashboard.open(app);
    await dashboard.headline('stock:7 is stuck.');
    expect(await dashboard.text('.lane')).toMatch(/^stock:8 stuck .* 1$/);
    const template = dashboard.page.getByRole('link', { name: 'subscription:' });
    expect(
      await template.evaluate(
        (link: { scrollWidth: number; clientWidth: number }) => link.scrollWidth <= link.clientWidth,
      ),
    ).toBe(true);
    expect(
      (await dashboard.page.getByRole('link', { name: 'stock:8' }).boundingBox())?.height,
    ).toBeGreaterThanOrEqual(24);
  });
});
