/** The dashboard states only what it knows: whose calls wait, whether a lock is free, and what is usual. */
import { once } from 'node:events';
import { createServer, request as forward } from 'node:http';
import type { AddressInfo } from 'node:net';
import { type INestApplication, Injectable } from '@nestjs/common';
import { DistributedLock, ExclusiveJob, LockService, memoryLock } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { eventually } from '../support/eventually';
import { outcome } from '../support/typeorm/lock-bench';
import { DashboardPage, pass, PHONE } from './dashboard-page';

type Work = () => Promise<void>;

/** The tests move the clock, which holders and waiters must outlast. */
const LONG = { ttl: 3_600_000, waitTime: 3_600_000 };

@Injectable()
class Feeds {
  @DistributedLock('import:<id>', LONG)
  load(id: string, work: Work): Promise<void> {
    return id === '' ? Promise.resolve() : work();
  }

  @DistributedLock('import:<id>', LONG)
  preview(id: string, work: Work): Promise<void> {
    return id === '' ? Promise.resolve() : work();
  }

  @DistributedLock('import:<id>', { waitTime: 0 })
  peek(id: string): Promise<string> {
    return Promise.resolve(id);
  }

  @DistributedLock('import:<id>', { waitTime: 0 })
  poll(id: string): Promise<string> {
    return Promise.resolve(id);
  }

  @ExclusiveJob('settle', { oncePerTick: false })
  settle(): Promise<void> {
    return Promise.reject(new RangeError('no rate'));
  }
}

function feedsOn(dashboard: DashboardPage) {
  const call = (app: INestApplication, method: 'load' | 'preview' = 'load', id = 'k') =>
    dashboard.hang((work) => app.get(Feeds)[method](id, work));
  /** Starts calls for `import:k`, and resolves when their server counts them as waiting. */
  async function queue(app: INestApplication, method: 'load' | 'preview', calls: number): Promise<void> {
    const waiting = async () => (await app.get(LockService).list({ search: 'import:k' })).locks[0].waiting;
    const before = await waiting();
    for (let each = 0; each < calls; each += 1) call(app, method);
    await eventually(`${calls} more wait`, async () => (await waiting()) >= before + calls);
  }
  /** Holds a key once for each duration, which is in seconds. */
  async function run(app: INestApplication, id: string, ...durations: number[]): Promise<void> {
    for (const seconds of durations) await app.get(Feeds).load(id, () => Promise.resolve(pass(seconds)));
  }
  /** The overview's rows for the methods that wait or were turned away, without their waiting times. */
  async function groups(): Promise<string[]> {
    const rows = await dashboard.page.locator('.group').allInnerTexts();
    return rows.map((row) =>
      row
        .replace(/\s+/g, ' ')
        .replace(/ (\d+ min|[\d.]+ s)\b/g, '')
        .trim(),
    );
  }
  return { call, queue, run, groups };
}

describe('the page with sqlLock', () => {
  const dashboard = new DashboardPage('sqlLock');
  const { call, queue, groups } = feedsOn(dashboard);

  async function release(): Promise<void> {
    await dashboard.page.getByRole('button', { name: 'Release…' }).click();
    await dashboard.page.getByRole('button', { name: 'Release', exact: true }).click();
    await dashboard.page.getByRole('status').getByText('Released').waitFor();
  }

  it("counts another server's waiting and refused calls under their own methods", async () => {
    const [holding, looking] = [await dashboard.start(Feeds), await dashboard.start()];
    await call(holding).entered;
    await queue(holding, 'load', 5);
    await queue(holding, 'preview', 15);
    for (const method of ['peek', 'peek', 'poll'] as const) await outcome(holding.get(Feeds)[method]('k'));
    pass(35);
    await dashboard.open(looking);
    await dashboard.headline('import:k is stuck. 20 calls wait behind it.');
    expect((await groups()).sort()).toEqual([
      '15 calls waiting Feeds.preview',
      '5 calls waiting Feeds.load',
      'Feeds.peek 2',
      'Feeds.poll 1',
    ]);
  });

  it('names no method for the waiting calls that a notice only counts', async () => {
    const [holding, looking] = [await dashboard.start(Feeds), await dashboard.start()];
    const stringify = JSON.stringify;
    // An earlier release writes its notices without this field.
    jest
      .spyOn(JSON, 'stringify')
      .mockImplementation((...all) => stringify(...all)?.replace('"moreWaiters"', '"unread"'));
    await call(holding).entered;
    await queue(holding, 'load', 5);
    await queue(holding, 'preview', 15);
    pass(35);
    await dashboard.open(looking);
    await dashboard.headline('import:k is stuck. 20 calls wait behind it.');
    expect(await groups()).toEqual(['5 calls waiting Feeds.load', '15 calls waiting unknown method']);
  });

  it('does not call a released lock free before its holder has learned of the release', async () => {
    const [holding, looking] = [await dashboard.start(Feeds), await dashboard.start()];
    const holder = call(holding);
    await holder.entered;
    pass(35);
    await dashboard.open(looking, '#lock=import:k');
    await dashboard.page.getByText(/^Feeds\.load on web-1.* has held it/).waitFor();
    await looking.get(LockService).forceRelease('import:k');
    for (const server of [holding, looking]) {
      await dashboard.open(server, '#lock=import:k');
      await dashboard.headline(/^import:k has no holder\. Feeds\.load on web-1.* may still be running\./);
    }
    await dashboard.open(looking, '#find=import:k');
    await dashboard.page
      .locator('.lane')
      .getByText(/may still be running/)
      .waitFor();
    await holder.end();
    await dashboard.open(looking, '#lock=import:k');
    await dashboard.headline(/^import:k (is free|was released)/);
  });

  it('does not call a lock free after releasing a holder that no server has reported', async () => {
    const [holding, looking] = [await dashboard.start(Feeds), await dashboard.start()];
    // No time passes, so the holder never gets old enough for a notice.
    jest.spyOn(performance, 'now').mockReturnValue(performance.now());
    await call(holding).entered;
    await dashboard.open(looking, '#lock=import:k');
    await release();
    await dashboard.headline(/^import:k has no holder\. process \d+ on web-1.* may still be running\./);
  });

  it('states no waiting time for a template before one of its calls has got a lock', async () => {
    const [holding, looking] = [await dashboard.start(Feeds), await dashboard.start(Feeds)];
    await call(holding).entered;
    await queue(looking, 'load', 1);
    await dashboard.open(looking);
    expect(await dashboard.text('.row.usual .waited')).toBe('');
  });
});

describe('the page with typeormLock', () => {
  const dashboard = new DashboardPage('typeormLock');
  const { call, queue } = feedsOn(dashboard);

  it('names a full pool before a failed job and a crowded lock', async () => {
    const app = await dashboard.start(Feeds);
    await expect(app.get(Feeds).settle()).rejects.toThrow('no rate');
    for (const id of 'abcdefgk') await call(app, 'load', id).entered;
    await queue(app, 'load', 2);
    pass(3);
    await dashboard.open(app);
    await dashboard.headline(/^(?!Looking)/);
    expect(await dashboard.text('h1')).toMatch(/^8 slow calls keep the connections on web-1/);
  });
});

describe('the page with redisLock', () => {
  const dashboard = new DashboardPage('redisLock');
  const { call, queue, run, groups } = feedsOn(dashboard);

  /** Opens the page of a held lock through a proxy, whose `fail` makes it answer in place of its back end. */
  async function behindProxy(test: (fail: (status: number, body: string) => void) => Promise<void>) {
    const app = await dashboard.start(Feeds);
    await call(app).entered;
    const target = await app.getUrl();
    let failure: { readonly status: number; readonly body: string } | undefined;
    const proxy = createServer((request, response) => {
      if (failure !== undefined) return void response.writeHead(failure.status).end(failure.body);
      const { url, method, headers } = request;
      const forwarded = forward(`${target}${url}`, { method, headers, agent: false }, (answer) =>
        answer.pipe(response.writeHead(answer.statusCode ?? 502, answer.headers)),
      );
      request.pipe(forwarded.on('error', () => response.destroy()));
    });
    await once(proxy.listen(0, '127.0.0.1'), 'listening');
    try {
      await dashboard.page.goto(
        `http://127.0.0.1:${(proxy.address() as AddressInfo).port}/locks#lock=import:k`,
      );
      await dashboard.headline('import:k is held');
      await test((status, body) => void (failure = { status, body }));
    } finally {
      proxy.close().closeAllConnections();
    }
  }

  it('counts hundreds of waiting calls under their own methods', async () => {
    const app = await dashboard.start(Feeds);
    await call(app).entered;
    await queue(app, 'load', 100);
    await queue(app, 'preview', 200);
    pass(35);
    await dashboard.open(app);
    await dashboard.headline('import:k is stuck. 300 calls wait behind it.');
    expect(await groups()).toEqual(['100 calls waiting Feeds.load', '200 calls waiting Feeds.preview']);
  });

  it('names no method for the refused calls that the history has dropped', async () => {
    const app = await dashboard.start(Feeds);
    await call(app).entered;
    for (let each = 0; each < 80; each += 1) await outcome(app.get(Feeds)[each < 16 ? 'peek' : 'poll']('k'));
    await queue(app, 'load', 1);
    pass(35);
    await dashboard.open(app);
    await dashboard.headline('import:k is stuck.');
    expect((await groups()).slice(1)).toEqual(['Feeds.poll 64', 'unknown method 16']);
  });

  it('names every method of a short queue', async () => {
    const app = await dashboard.start(Feeds);
    await call(app).entered;
    await queue(app, 'load', 1);
    await queue(app, 'preview', 2);
    await dashboard.open(app, '#find=import:k');
    await dashboard.page.locator('.lane').waitFor();
    expect(await dashboard.text('.lane .who')).toBe('3 calls waiting: Feeds.load, Feeds.preview');
  });

  it.each(['404 page not found', '{"statusCode":404,"message":"Not Found"}'])(
    'says that the server does not answer when a proxy answers with %s',
    (body) =>
      behindProxy(async (fail) => {
        fail(404, body);
        await dashboard.headline(/does not answer|is free/);
        expect(await dashboard.text('h1')).toMatch(/^The server does not answer\./);
      }),
  );

  it("does not deny a release whose response was a proxy's timeout", () =>
    behindProxy(async (fail) => {
      await dashboard.page.getByRole('button', { name: 'Release…' }).click();
      fail(504, '{"message":"Endpoint request timed out"}');
      await dashboard.page.getByRole('button', { name: 'Release', exact: true }).click();
      await dashboard.page
        .getByRole('status')
        .getByText(/released/)
        .waitFor();
      expect(await dashboard.text('.notice')).toBe(
        'The server did not answer. Check whether the lock was released.',
      );
    }));

  it("finds a typed key in any strategy, and keeps a link to its own strategy's lock", async () => {
    const strategies = { jobs: redisLock({ url: dashboard.store.url }) };
    const app = await dashboard.startWithOptions({ strategy: memoryLock(), strategies });
    const locks = app.get(LockService);
    const job = () =>
      dashboard.hang((work) => locks.run('job:feed:acme', work, { ...LONG, strategy: 'jobs' }));
    await locks.run('job:feed:acme', () => undefined);
    await job().entered;
    job();
    pass(35);
    await dashboard.open(app, '#lock=job:feed:acme');
    await dashboard.headline(/^job:feed:acme is/);
    expect(await dashboard.text('h1')).toBe('job:feed:acme is stuck');
    await dashboard.open(app, '#find=job:feed:acme');
    await dashboard.page.locator('.lane', { hasText: 'free' }).getByRole('link').click();
    await dashboard.headline('job:feed:acme is free');
  });

  it('does not call a found key free if the store has not said so', async () => {
    const mute = memoryLock();
    const app = await dashboard.startWith((context) =>
      Object.assign(mute(context), { inspect: () => Promise.reject(new Error('no answer')) }),
    );
    await app.get(LockService).run('import:k', () => undefined);
    await dashboard.open(app, '#find=import:k');
    await dashboard.page.locator('.lane').waitFor();
    expect(await dashboard.text('.lane .name')).toBe('import:k no holder found');
  });

  it('names the key of the longest wait, also on another server', async () => {
    const [busy, looking] = [await dashboard.start(Feeds), await dashboard.start(Feeds)];
    await run(busy, 'k', 600, 600, 600);
    await call(busy).entered;
    await queue(busy, 'load', 2);
    pass(2);
    await call(looking, 'load', 'a').entered;
    call(looking, 'load', 'a');
    await dashboard.open(looking);
    await dashboard.headline('Nothing is stuck.');
    expect(await dashboard.text('h1')).toMatch(/The longest wait is .+, for import:k\.$/);
  });

  it('calls only the median of several calls usual, and says whose calls they were', async () => {
    const app = await dashboard.start(Feeds);
    await run(app, 'often', 60, 60, 300, 60, 60);
    await run(app, 'once', 120);
    await call(app).entered;
    const introduction = async (id: string): Promise<string> => {
      await dashboard.open(app, `#lock=import:${id}`);
      await dashboard.headline(`import:${id} is`);
      return dashboard.text('.introduction p');
    };
    expect(await introduction('once')).toMatch(/^It has no holder\. It last took 2 min( \d+ s)?\.$/);
    expect(await introduction('often')).toMatch(/^It has no holder\. It usually takes 1 min( \d+ s)?\.$/);
    expect(await introduction('k')).toMatch(/Similar keys usually take (5\d s|1 min)/);
    expect(await dashboard.page.locator('.sibling .who').allInnerTexts()).toEqual([
      expect.stringMatching(/^usually 1 min/),
      expect.stringMatching(/^last took 2 min/),
    ]);
  });

  it.each([320, 390, 950])("shows the whole name of a holder's server at %d px", async (width) => {
    const app = await dashboard.start(Feeds);
    for (const id of ['k', 'other']) {
      await call(app, 'load', id).entered;
      call(app, 'load', id);
    }
    pass(35);
    const pod = 'checkout-api-7d9f8c6b5d-x2k4q';
    await dashboard.page.route('**/overview?*', async (route) => {
      const response = await route.fetch();
      await route.fulfill({ response, body: (await response.text()).replaceAll('web-1', pod) });
    });
    await dashboard.page.setViewportSize({ ...PHONE, width });
    await dashboard.open(app);
    await dashboard.headline('is stuck.');
    for (const selector of ['.holder .label', '.lane .name .second']) {
      const hidden = await dashboard.page
        .locator(selector, { hasText: pod })
        .evaluate(
          (text: { scrollWidth: number; clientWidth: number }) => text.scrollWidth - text.clientWidth,
        );
      expect([selector, hidden]).toEqual([selector, 0]);
    }
  });
});
