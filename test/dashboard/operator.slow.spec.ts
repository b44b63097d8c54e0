import { ConflictException, type INestApplication, Injectable, NotFoundException } from '@nestjs/common';
import { Cron } from '@nestjs/schedule';
import { DistributedLock, ExclusiveJob, LockService } from 'nestjs-distributed-lock';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { outcome } from '../support/typeorm/lock-bench';
import { LivePage, pass, PHONE } from './live-page';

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

function operator(strategy: ConstructorParameters<typeof LivePage>[0]) {
  const live = new LivePage(strategy);
  const sell = (app: INestApplication, id: number) => live.hang((work) => app.get(Shop).sell(id, work));
  const button = (name: string) => live.page.getByRole('button', { name, exact: true });
  const waitFor = (app: INestApplication, calls: number) =>
    eventually(`${calls} wait`, async () => {
      const { locks } = await app.get(LockService).list();
      return locks.reduce((all, { waiting }) => all + waiting, 0) >= calls;
    });
  async function release(): Promise<void> {
    await button('Release…').click();
    await button('Release').click();
    await live.page.getByRole('status').getByText('Released').waitFor();
  }
  return { live, sell, button, waitFor, release };
}

describe('the page with typeormLock', () => {
  const { live, sell, button, waitFor, release } = operator('typeormLock');

  async function eightHang(): Promise<INestApplication> {
    const app = await live.start(Shop);
    for (let id = 1; id <= 8; id += 1) await sell(app, id).entered;
    return app;
  }

  it('names eight hung calls as the cause of failures, on every server', async () => {
    const app = await eightHang();
    for (const id of [21, 22, 23]) expect(await outcome(app.get(Shop).hurry(id))).toBe('LOCK_UNAVAILABLE');
    pass(95);
    for (const server of [app, await live.start()]) {
      await live.open(server);
      await live.headline(
        /^8 slow calls keep the connections on web-1.* 3 other calls got none\. Shop\.sell has held stock:/,
      );
      expect(await live.page.getByText('stuck, and keeps a connection').count()).toBe(8);
    }
  });

  it('blames no free key whose calls wait for a connection', async () => {
    const app = await eightHang();
    for (let call = 0; call < 3; call += 1) sell(app, 21);
    await waitFor(app, 3);
    pass(3);
    await live.open(app);
    await live.headline(/^8 slow calls keep the connections on web-1.* 3 other calls got none/);
    expect(await live.text('.card')).not.toContain('crowded');
  });

  it('warns while eight slow calls keep all connections, before another call comes', async () => {
    const app = await eightHang();
    pass(10);
    for (const server of [app, await live.start()]) {
      await live.open(server);
      await live.headline(/^8 slow calls keep the connections on web-1.* The next call there gets none/);
    }
  });

  it('is calm while seven slow calls leave a connection free', async () => {
    const app = await live.start(Shop);
    for (let id = 1; id <= 7; id += 1) await sell(app, id).entered;
    pass(95);
    await live.open(app);
    await live.headline('Nothing is stuck.');
  });

  it('names the keys for which all connections of a server wait, and no free key', async () => {
    const [first, second, waiting] = [await live.start(Shop), await live.start(Shop), await live.start(Shop)];
    for (let id = 1; id <= 8; id += 1) await sell(id % 2 === 0 ? first : second, id).entered;
    for (let id = 1; id <= 8; id += 1) sell(waiting, id);
    await eventually('eight sessions wait', async () => {
      return (await live.sql<unknown[]>('SELECT 1 FROM pg_locks WHERE NOT granted')).length === 8;
    });
    for (let call = 0; call < 3; call += 1) sell(waiting, 24);
    await waitFor(waiting, 11);
    pass(5);
    for (const server of [waiting, first]) {
      await live.open(server);
      await live.headline(
        /^8 slow calls keep the connections on web-1.* They wait for stock:1, stock:2, stock:3 and 5 more\. 3 other calls got none/,
      );
      expect(await live.text('.card')).not.toContain('crowded');
    }
  });

  it('does not call a free key crowded while other queries use up the pool', async () => {
    const app = await live.start(Shop);
    await app.get(Shop).sell(1, nothing);
    for (let query = 0; query < 10; query += 1)
      await live.hang((work) => app.get(DataSource).transaction(work)).entered;
    for (let call = 0; call < 3; call += 1) sell(app, 24);
    await waitFor(app, 3);
    pass(3);
    await live.open(app);
    await live.headline(/^3 calls wait for stock:24\. No holder was found/);
  });

  it('says what it lacks of a call that holds more keys than its server reports', async () => {
    const [holding, looking] = [await live.start(), await live.start()];
    const keys = Array.from({ length: 120 }, (_, id) => `import:${100 + id}`);
    await live.hang((work) => holding.get(LockService).run(keys, work, LONG)).entered;
    pass(5);
    await live.open(looking);
    await live.page.getByText('and 100 more', { exact: true }).waitFor();
    expect(await live.text('footer')).toMatch(/web-1 \(\d+\) holds 70 more locks than it reports/);
    live.hang((work) => looking.get(LockService).run('import:177', work, LONG));
    await live.open(looking, '#lock=import:177');
    await live.page.getByText(/No server has reported this holder.* this page can't release it/).waitFor();
  });

  it('counts no earlier failures for a full pool among those of an outage', async () => {
    const app = await eightHang();
    const failThree = async (): Promise<void> => {
      for (const id of [21, 22, 23]) expect(await outcome(app.get(Shop).hurry(id))).toBe('LOCK_UNAVAILABLE');
    };
    await failThree();
    pass(2);
    await live.open(app);
    await live.headline(/3 other calls got none/);
    await live.store.kill();
    try {
      await live.headline('The database does not answer.');
      await failThree();
      await live.page
        .getByText(/^3 calls failed with LOCK_UNAVAILABLE on this server in the last \d/)
        .waitFor();
    } finally {
      await live.restartStore();
    }
  });

  it('says that the database is down, and afterwards that calls have failed', async () => {
    const app = await live.start(Shop);
    await live.open(app);
    await live.headline('Nothing is stuck.');
    await live.store.kill();
    try {
      for (const id of [1, 2, 3]) expect(await outcome(app.get(Shop).hurry(id))).toBe('LOCK_UNAVAILABLE');
      await live.headline('The database does not answer.');
    } finally {
      await live.restartStore();
    }
    await live.headline('3 calls failed with LOCK_UNAVAILABLE in the last minute.');
    pass(70);
    await live.headline('Nothing is stuck.');
  });

  it('shows and releases the holder of another server, with the waiters of a third', async () => {
    const [holding, waiting, looking] = [await live.start(Shop), await live.start(Shop), await live.start()];
    await sell(holding, 7).entered;
    const waiters = Array.from({ length: 5 }, () => sell(waiting, 7));
    await waitFor(waiting, 5);
    pass(58);
    for (const server of [holding, looking]) {
      await live.open(server);
      await live.headline('stock:7 is stuck. 5 calls wait behind it.');
    }
    await live.page.getByRole('link', { name: 'stock:7' }).click();
    await live.page.getByText(/Shop\.sell on web-1.* has held it for/).waitFor();
    expect(await live.page.locator('.queued', { hasText: 'Shop.sell' }).count()).toBe(5);
    await release();
    await Promise.race(waiters.map(({ entered }) => entered));
    await live.headline(/Shop\.sell on web-1.* still runs without it/);
  });

  it('names the next step for a stuck holder without a button', async () => {
    const app = await live.start(Shop);
    await sell(app, 7).entered;
    sell(app, 7);
    await waitFor(app, 1);
    pass(40);
    await live.open(app, '#lock=stock:7', 'viewer');
    await live.page.getByText('use npx nestjs-distributed-lock release with the key stock:7').waitFor();
    expect(await button('Release…').count()).toBe(0);
  });

  it('keeps the focus on its lock when a row above ends', async () => {
    const app = await live.start(Shop);
    const holders = [];
    for (const id of [61, 62, 63]) await holders[holders.push(sell(app, id)) - 1].entered;
    pass(40);
    await live.open(app);
    await live.page.getByRole('link', { name: 'stock:62' }).focus();
    await holders[0].end();
    await live.page.getByRole('link', { name: 'stock:61' }).waitFor({ state: 'detached' });
    expect(await live.text(':focus')).toBe('stock:62');
  });
});

describe('the page with redisLock', () => {
  const { live, sell, waitFor, release } = operator('redisLock');

  /** Twenty calls have taken a minute each, and now one hangs. */
  async function hangAfterSlowSpell(): Promise<INestApplication> {
    const app = await live.start(Shop);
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
    await live.open(app);
    await live.headline(/^stock:7 is crowded\. 14 calls wait, and its holder has had it for/);
  });

  it('is not calm while calls time out behind a hang after a slow spell', async () => {
    const app = await hangAfterSlowSpell();
    expect(await outcome(app.get(Shop).hurry(7))).toBe('LOCK_BUSY');
    pass(2);
    await live.open(app);
    await live.headline(/^stock:7 is crowded\. 1 call was turned away, and its holder has had it for/);
  });

  it('is not calm while a job hangs in its first run, and later ticks are skipped', async () => {
    const app = await live.start(Shop);
    await live.hang((work) => app.get(Shop).settle(work)).entered;
    await app.get(Shop).settle(nothing);
    pass(40);
    await live.open(app);
    await live.headline('Nothing is stuck.');
    await app.get(Shop).settle(nothing);
    await live.headline(/^settle is crowded\. 2 calls were turned away/);
  });

  it('shows a whole key first, and returns to the search from its lock', async () => {
    const app = await live.start();
    const locks = app.get(LockService);
    const ids = Array.from({ length: 500 }, (_, at) => 500 - at);
    await Promise.all(ids.map((id) => live.hang((work) => locks.run(`import:${id}`, work, LONG)).entered));
    expect((await locks.list({ search: 'Import:02', limit: 1 })).locks).toMatchObject([{ key: 'import:2' }]);
    await live.open(app, '#find=import:1');
    await live.page.getByText(/and \d+ more/).waitFor();
    expect(await live.text('.card a')).toBe('import:1');
    await live.page.locator('.card a').first().click();
    await live.headline('import:1 is held');
    await live.page.keyboard.press('Escape');
    await live.page.getByText(/and \d+ more/).waitFor();
    expect(await live.page.getByRole('searchbox').inputValue()).toBe('import:1');
  });

  it('names a released call that no other call had waited for, and drops the notice', async () => {
    const app = await live.start(Shop);
    await app.get(Shop).sell(1, nothing);
    await sell(app, 7).entered;
    await live.open(app, '#lock=stock:7');
    await release();
    await live.headline(/^stock:7 was released\. Shop\.sell on web-1 still runs without it/);
    await live.page.getByText('Released the lock').waitFor({ state: 'hidden' });
  });

  it('puts a failed job and a crowded lock before a release', async () => {
    const app = await live.start(Shop);
    await sell(app, 7).entered;
    await live.open(app, '#lock=stock:7');
    await release();
    await sell(app, 8).entered;
    expect(await outcome(app.get(Shop).hurry(8))).toBe('LOCK_BUSY');
    await expect(app.get(Shop).report()).rejects.toThrow();
    await live.open(app);
    await live.headline('report failed.');
    pass(2);
    await live.page.locator('.card a').first().getByText('stock:8').waitFor();
  });

  it('does not call a key unused that the history has dropped', async () => {
    const app = await live.start();
    // The history would keep a key whose call has had to wait, so no time may pass, even on a busy machine.
    const clock = jest.spyOn(performance, 'now').mockReturnValue(performance.now());
    for (let id = 1; id <= 300; id += 1) await app.get(LockService).run(`import:${id}`, nothing);
    clock.mockRestore();
    for (const address of ['#find=import:44', '#find=import:4', '#lock=import:4']) {
      await live.page.goto('about:blank');
      await live.open(app, address);
      await live.page.getByText('remembers only its last 256 calls').waitFor();
      expect(await live.text('main')).not.toMatch(/not used lately|No lock matches/);
    }
  });

  it('opens the first match of the typed text at Enter', async () => {
    const app = await live.start(Shop);
    for (const id of [7, 8, 81]) await sell(app, id).entered;
    await live.open(app, '#find=stock:7');
    await live.page.getByRole('link', { name: 'stock:7' }).waitFor();
    await live.page.getByRole('searchbox').fill('stock:8');
    await live.page.keyboard.press('Enter');
    await live.headline('stock:8 is held');
    await live.page.keyboard.press('Escape');
    await live.page.getByRole('link', { name: 'stock:81' }).waitFor();
  });

  it('still names a released call when the next holder hangs, too', async () => {
    const app = await live.start(Shop);
    await sell(app, 7).entered;
    const next = sell(app, 7);
    sell(app, 7);
    await waitFor(app, 2);
    await app.get(LockService).forceRelease('stock:7');
    await next.entered;
    pass(40);
    await live.open(app, '#lock=stock:7');
    await live.headline(/^stock:7 is stuck\. Shop\.sell on web-1 still runs without it/);
    await live.open(app);
    await live.page.getByText('released, still runs').waitFor();
  });

  it('takes a throw for a failed job only with ExclusiveJob or a schedule', async () => {
    const app = await live.start(Shop);
    const shop = app.get(Shop);
    const conflict = () => Promise.reject(new ConflictException());
    await Promise.allSettled([
      shop.redeem(new ConflictException()).catch(() => shop.redeem(new RangeError('sold out'))),
      app.get(LockService).run('gift', conflict, { whenBusy: 'skip' }),
    ]);
    await live.open(app);
    await live.page.getByRole('link', { name: 'coupon' }).waitFor();
    await live.headline('Nothing is stuck.');
    await Promise.allSettled([shop.settle(conflict), shop.report()]);
    await live.headline('report failed. 1 more job is in trouble.');
  });

  it('has words, counts, whole templates and large links on the smallest phone', async () => {
    const app = await live.start(Shop);
    for (const id of [7, 8]) await sell(app, id).entered;
    for (const id of [7, 7, 8]) await outcome(app.get(Shop).hurry(id));
    sell(app, 7);
    await app.get(LockService).run('subscription:1', nothing);
    await waitFor(app, 1);
    pass(40);
    await live.page.setViewportSize({ ...PHONE, width: 320 });
    await live.open(app);
    await live.headline('stock:7 is stuck.');
    expect(await live.text('.lane')).toMatch(/^stock:8 stuck .* 1$/);
    const template = live.page.getByRole('link', { name: 'subscription:' });
    expect(
      await template.evaluate(
        (link: { scrollWidth: number; clientWidth: number }) => link.scrollWidth <= link.clientWidth,
      ),
    ).toBe(true);
    expect(
      (await live.page.getByRole('link', { name: 'stock:8' }).boundingBox())?.height,
    ).toBeGreaterThanOrEqual(24);
  });
});
