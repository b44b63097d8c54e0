import type { Browser, BrowserContext, Page } from 'playwright-core';
import { eventually } from '../support/eventually';
import { startBrowser } from './browser';
import { CALM, JOB, LOCK, OVERVIEW, STORE_AWAY } from './sample';
import { SamplePictures, startSamplePage } from './sample-page';

/** A key made by an attacker. */
const HOSTILE = `"><img src=x onerror="document.title='broken in'"><script>document.title='broken in'</script>&amp;`;

describe('the dashboard', () => {
  let browser: Browser;
  let url: string;
  let close: () => Promise<void>;
  let context: BrowserContext;
  let page: Page;
  const pictures = new SamplePictures();
  const opened = '#lock=import%3Anorthwind';

  beforeAll(async () => {
    browser = await startBrowser();
    const sample = await startSamplePage(pictures, { guards: 'none', release: true });
    url = sample.url;
    close = () => sample.app.close();
  });
  beforeEach(async () => {
    pictures.show(OVERVIEW, LOCK);
    context = await browser.newContext();
    // Less than Jest's limit, so that an error names the step that took too long.
    context.setDefaultTimeout(20_000);
    page = await context.newPage();
  });
  afterEach(() => context.close());
  afterAll(async () => {
    await browser.close();
    await close();
  });

  it('names the stuck lock first, on the page and in the tab', async () => {
    await page.goto(url);
    await page
      .getByRole('heading', { level: 1, name: 'import:northwind is stuck. 11 calls wait behind it.' })
      .waitFor();
    expect(await page.title()).toBe('import:northwind is stuck. 11 calls wait behind it.');
  });

  it('says that nothing is stuck', async () => {
    pictures.show(CALM);
    await page.goto(url);
    await page.getByText('Nothing is stuck. The longest wait is 180 ms.').waitFor();
  });

  it.each([
    [
      'failed',
      'invoices failed.',
      /failed .*at \d\d:\d\d on worker-2: QueryFailedError 23505\s+message in the log of worker-2, around .*\s+last success .* on worker-1/,
    ],
    ['interrupted', 'invoices was interrupted.', /interrupted on worker-2, started 5 min ago\s+last success/],
    ['overdue', 'invoices is overdue.', /overdue by 2 h\s+last run succeeded .* on worker-1/],
  ] as const)('puts a job before a crowded lock: %s', async (trouble, answer, row) => {
    const [failed] = JOB.jobs ?? [];
    const died = { ...failed.last, from: 300_000, to: 300_000, outcome: 'interrupted', error: undefined };
    const changes = {
      failed: {},
      interrupted: { last: died, failedRun: died, record: { isStopped: false } },
      overdue: {
        last: failed.lastSuccess,
        failedRun: undefined,
        record: { dueIn: -7_200_000, isStopped: false },
      },
    };
    const jobs = [{ ...failed, ...changes[trouble], trouble }];
    pictures.show({ ...OVERVIEW, troubled: OVERVIEW.troubled.slice(2), jobs });
    await page.goto(url);
    await page.getByRole('heading', { level: 1, name: `${answer} It last succeeded 1 d 1 h ago.` }).waitFor();
    expect(await page.locator('.job .who').innerText()).toMatch(row);
  });

  it('says how long the run of an overdue job has lasted', async () => {
    const [failed] = JOB.jobs ?? [];
    const last = { ...failed.last, from: 7_200_000, to: 0, outcome: undefined };
    const jobs = [
      {
        ...failed,
        last,
        failedRun: undefined,
        record: { dueIn: 60_000, isStopped: false },
        trouble: 'overdue',
      },
    ];
    pictures.show({ ...OVERVIEW, troubled: [], jobs });
    await page.goto(url);
    expect(await page.locator('.job .who').innerText()).toMatch(
      /overdue, still running\s+for 2 h on worker-2/,
    );
  });

  it('draws a short run that failed in the colour of trouble', async () => {
    await page.goto(url);
    await page.locator('.job rect.stuck').waitFor();
    const { fill, stroke } = await page.evaluate<Record<string, string>>(
      "(({ fill, stroke }) => ({ fill, stroke }))(getComputedStyle(document.querySelector('.job rect.stuck')))",
    );
    expect(stroke).toBe(fill);
  });

  it("keeps the date of a job's next tick clear of its duration", async () => {
    await page.goto(url);
    const row = page.locator('.job', { hasText: 'invoices' });
    const [took, next] = await Promise.all(['.held', '.next'].map((cell) => row.locator(cell).boundingBox()));
    expect(next?.x).toBeGreaterThanOrEqual((took?.x ?? Infinity) + (took?.width ?? 0) - 1);
    expect(
      await page.evaluate(
        "[...document.querySelectorAll('.next')].some((cell) => cell.scrollWidth > cell.clientWidth)",
      ),
    ).toBe(false);
  });

  it('escapes HTML in keys', async () => {
    const hostile = JSON.parse(
      JSON.stringify([OVERVIEW, { ...LOCK, jobs: JOB.jobs }]).replace(
        /import:northwind|CatalogImport\.run|worker-2|<supplier>|invoices|QueryFailedError|\(UTC\)/g,
        () => JSON.stringify(HOSTILE).slice(1, -1),
      ),
    ) as [typeof OVERVIEW, typeof LOCK];
    pictures.show(...hostile);
    for (const address of [url, `${url}?again${opened}`]) {
      await page.goto(address);
      await page
        .getByRole('heading', { level: 1 })
        .filter({ hasText: `${HOSTILE} is stuck` })
        .waitFor();
      expect(await page.locator('img, body script').count()).toBe(0);
      expect(await page.title()).toContain(HOSTILE);
    }
  });

  it('can be used with the keyboard alone', async () => {
    await page.goto(url);
    await page.getByRole('link', { name: 'catalog' }).waitFor();
    await page.keyboard.press('j');
    await page.keyboard.press('j');
    await page.keyboard.press('k');
    await page.keyboard.press('Enter');
    await page.getByRole('heading', { name: 'import:northwind is stuck', exact: true }).waitFor();
    await page.getByRole('button', { name: 'Release…' }).press('Enter');
    await page.getByRole('button', { name: 'Keep it' }).and(page.locator(':focus')).waitFor();
    await page.keyboard.press('Escape');
    await page.getByRole('dialog').waitFor({ state: 'hidden' });
    await page.keyboard.press('Escape');
    await page.getByText('11 calls wait behind it.').waitFor();
    await page.keyboard.press('/');
    await page.keyboard.type('cat k');
    await eventually('the server is asked for what was typed', () => pictures.searches.includes('cat k'));
  });

  it('hears a key that is pressed as soon as a dialog has closed', async () => {
    await page.goto(`${url}${opened}`);
    await page.getByRole('button', { name: 'Release…' }).click();
    await page.getByRole('button', { name: 'Keep it' }).waitFor();
    await page.evaluate(`
      document.querySelector('dialog').close();
      document.body.dispatchEvent(new KeyboardEvent('keydown', { key: 'Escape', bubbles: true }));
    `);
    await page.getByText('11 calls wait behind it.').waitFor();
  });

  it('does not update while it is paused', async () => {
    await page.goto(url);
    await page.getByText('northwind is stuck.').waitFor();
    await page.keyboard.press('Space');
    pictures.show(CALM);
    await page.getByRole('button', { name: 'Go on' }).getByText('s ago').waitFor();
    const asked = pictures.searches.length;
    await page.getByText('3 s ago').waitFor();
    expect(pictures.searches).toHaveLength(asked);
    expect(await page.getByText('northwind is stuck.').count()).toBe(1);
    await page.keyboard.press('Space');
    await page.getByText('Nothing is stuck.').waitFor();
  });

  it('asks for nothing while its tab is hidden', async () => {
    await page.clock.install();
    await page.goto(url);
    await page.getByText('northwind is stuck.').waitFor();
    await hide(page, true);
    await page.evaluate(
      '{ const ask = fetch; window.asked = 0; window.fetch = (...all) => (asked++, ask(...all)); } 0',
    );
    pictures.show(CALM);
    await page.clock.runFor(10_000);
    expect(await page.evaluate('asked')).toBe(0);
    await hide(page, false);
    await page.getByText('Nothing is stuck.').waitFor();
  });

  it('gives the age of the earlier overview on the way back from a lock', async () => {
    await page.clock.setFixedTime(new Date(2027, 0, 5, 3, 0, 0));
    await page.goto(url);
    await page.getByRole('link', { name: 'import:northwind' }).click();
    await page.getByText('alive, renews its lease').waitFor();
    await page.route('**/overview?*', () => undefined);
    await page.getByRole('link', { name: 'All locks' }).click();
    await page.getByRole('link', { name: 'catalog' }).waitFor();
    expect(await page.locator('h1').innerText()).toContain('Last updated at 03:00:00');
  });

  it('stops saying that nothing is stuck while its server is frozen', async () => {
    pictures.show(CALM);
    await page.goto(url);
    await page.getByText('Nothing is stuck.').waitFor();
    // Requests then neither end nor time out.
    await page.evaluate('window.fetch = () => new Promise(() => {}); 0');
    await page.getByRole('heading', { name: /^Waiting for the server\. Last updated at / }).waitFor();
    expect(await page.title()).toBe('Waiting for the server.');
  });

  it('gives no all-clear in the title of a tab that is hidden or paused', async () => {
    pictures.show(CALM);
    await page.goto(url);
    await page.getByText('Nothing is stuck.').waitFor();
    await hide(page, true);
    expect(await page.title()).toBe('Locks (paused)');
    await hide(page, false);
    await page.keyboard.press('Space');
    expect(await page.title()).toBe('Locks (paused)');
  });

  it('keeps the last picture, with its time, while the store does not answer', async () => {
    await page.goto(url);
    await page.getByText('northwind is stuck.').waitFor();
    pictures.show({ ...STORE_AWAY, troubled: [], templates: [] });
    await page
      .getByRole('heading', { name: /^Redis does not answer\. Last updated at \d\d:\d\d:\d\d, \d+ s ago\.$/ })
      .waitFor();
    await page.getByText('48 calls failed with LOCK_UNAVAILABLE').waitFor();
    expect(await page.getByRole('link', { name: 'import:northwind' }).count()).toBe(1);
  });

  it('does not say that a lock has no holder while the store does not answer', async () => {
    pictures.show(STORE_AWAY, { ...LOCK, store: STORE_AWAY.store, lane: { ...LOCK.lane, holders: [] } });
    await page.goto(`${url}${opened}`);
    await page.getByRole('heading', { name: /^Redis does not answer\./ }).waitFor();
    expect(await page.getByText('no holder').count()).toBe(0);
  });

  it("says that the holder's process does not answer", async () => {
    const silent = JSON.parse(
      JSON.stringify([OVERVIEW, LOCK])
        .replace(/"answers":true/g, '"answers":false')
        .replace(/"label":"CatalogImport.run",/g, ''),
    ) as [typeof OVERVIEW, typeof LOCK];
    pictures.show(...silent);
    await page.goto(url);
    await page.getByText(/process 4711\s+on worker-2\s+does not answer/).waitFor();
    await page.getByRole('link', { name: 'import:northwind' }).click();
    await page.getByText('does not answer, its lease ends in 24 s').waitFor();
    await page.getByRole('button', { name: 'Release…' }).click();
    await page.getByText('process 4711 may still be running').waitFor();
  });

  it('tells of the holder though its template has too many holds for a picture', async () => {
    const troubled = OVERVIEW.troubled.map((lane) => ({ ...lane, holds: [] }));
    pictures.show({ ...OVERVIEW, troubled }, { ...LOCK, lane: { ...LOCK.lane, holds: [] } });
    await page.goto(url);
    await page.locator('.lane', { hasText: 'catalog' }).getByText('5 min 27 s').waitFor();
    await page.getByRole('link', { name: 'import:northwind' }).click();
    await page.getByText('The process is alive: it renews its lease.').waitFor();
  });

  it('leaves out what the store does not know of the holder', async () => {
    const process = { host: '', pid: 0, answers: true };
    const lane = { ...LOCK.lane, holders: [{ label: 'the value 627a', process }] };
    pictures.show({ ...OVERVIEW, troubled: [lane] }, { ...LOCK, lane });
    await page.goto(url);
    await page.getByText('the value 627a').waitFor();
    await page.getByRole('link', { name: 'import:northwind' }).click();
    await page.getByText('the value 627a holds it. It usually takes 21 s.').waitFor();
    for (const unknown of ['Process', 'Held since', 'alive', '0 ms', 'NaN']) {
      expect(await page.getByText(unknown).count()).toBe(0);
    }
  });

  it('shows the limits of holders and waiters', async () => {
    const holders = LOCK.lane.holders.map((holder) => ({ ...holder, limit: 3 }));
    const queue = LOCK.queue.map((waiter) => ({ ...waiter, shared: true }));
    pictures.show(OVERVIEW, { ...LOCK, lane: { ...LOCK.lane, holders }, queue });
    await page.goto(`${url}${opened}`);
    await page.getByText('3 calls', { exact: true }).waitFor();
    await page.getByText('limit: any number of shared calls').first().waitFor();
  });

  it.each([
    ['gets 401', { status: 401 }],
    ['is sent to a login page', { status: 302, headers: { location: '/login' } }],
  ])('stops asking when the visitor is signed out, and %s', async (_what, answer) => {
    let asked = 0;
    await page.route('**/overview?*', (route) => {
      asked += 1;
      return route.fulfill(answer);
    });
    await page.goto(url);
    await page.getByText('You are not signed in any more. Load the page again.').waitFor();
    await page.waitForTimeout(1_500);
    expect(asked).toBe(1);
  });

  it('releases the lock of the holder that it showed, and shows the result', async () => {
    await page.goto(`${url}${opened}`);
    await page.getByRole('button', { name: 'Release…' }).click();
    await page.getByText('Next in line: CatalogImport.run on worker-1.').waitFor();
    // Meanwhile the lock has changed hands.
    pictures.show(OVERVIEW, { ...LOCK, lane: { ...LOCK.lane, holders: [] } });
    pictures.outcome = 'changed';
    await page.getByRole('button', { name: 'Release', exact: true }).click();
    await page.getByText('Not released: another call holds it by now.').waitFor();
    expect(pictures.released).toEqual([['import:northwind', LOCK.lane.holders[0]?.token, 'default']]);
  });

  it('explains its colours, and fits the axis to a young process', async () => {
    await page.goto(url);
    await page.getByText('15 min ago').waitFor();
    expect(await page.getByRole('list', { name: 'Legend' }).innerText()).toMatch(
      /held too long[^]*waiting[^]*turned away/,
    );
    const runs = [{ label: 'Settlement.run', host: 'web-1', from: 50_000, to: 20_000 }];
    const job = {
      strategy: 'default',
      template: 'settle',
      runs,
      last: runs[0],
      activity: { taken: [], waited: [] },
    };
    pictures.show({ ...OVERVIEW, age: 55_000, troubled: [], jobs: [{ ...job, elsewhere: [7_000] }] });
    await page.getByText('60 s ago').waitFor();
    expect(await page.locator('.job rect.usual').getAttribute('width')).toBe('50%');
    expect(await page.locator('.job .who').innerText()).toBe('elsewhere, 7 s ago');
  });

  it('says released, not lost, after a forced release', async () => {
    pictures.show({ ...OVERVIEW, jobs: [], troubled: [{ ...LOCK.lane, trouble: 'lost', isReleased: true }] });
    await page.goto(url);
    await page.getByText('import:northwind was released.').waitFor();
    expect(await page.locator('body').innerText()).not.toContain('lost');
  });

  it('labels wait and hold on a phone', async () => {
    await page.setViewportSize({ width: 390, height: 800 });
    await page.goto(url);
    await page.locator('.card').waitFor();
    const labels = `[...document.querySelectorAll('.lane .waited, .lane .held')].slice(0, 2)
      .map((figure) => getComputedStyle(figure, '::before').content)`;
    expect(await page.evaluate(labels)).toEqual(['"wait "', '"held "']);
  });

  it('draws the holders and waiters of a lock on one axis on a phone', async () => {
    await page.setViewportSize({ width: 390, height: 800 });
    await page.goto(`${url}${opened}`);
    const { x, width } = (await page.locator('.hosts .time').boundingBox()) ?? {};
    expect(await page.locator('.queued .time').first().boundingBox()).toMatchObject({ x, width });
  });

  it('labels the calls that a lock turned away on a phone', async () => {
    await page.setViewportSize({ width: 390, height: 800 });
    await page.goto(`${url}${opened}`);
    expect(await page.locator('.queued').last().innerText()).toMatch(/11\s+turned away/);
  });

  it('keeps the buttons of a free lock apart from its history', async () => {
    pictures.show(OVERVIEW, { ...LOCK, lane: { ...LOCK.lane, holders: [] } });
    await page.goto(`${url}${opened}`);
    const { y = 0, height = 0 } = (await page.locator('.introduction').boundingBox()) ?? {};
    expect((await page.locator('.card').boundingBox())?.y).toBeGreaterThan(y + height);
  });

  it('shows no hold time before the first hold has ended', async () => {
    pictures.show({
      ...CALM,
      templates: CALM.templates.slice(0, 1).map((row) => ({ ...row, held: undefined })),
    });
    await page.goto(url);
    expect(await page.locator('.row.usual:not(.job) .held').innerText()).toBe('');
  });

  it('shows on a phone who leads, where a job ran and where a call waits', async () => {
    await page.setViewportSize({ width: 390, height: 800 });
    await page.goto(url);
    expect(await page.locator('.card').innerText()).toMatch(/worker-1 leads[^]*4 min ago on worker-3/);
    await page.getByRole('link', { name: 'import:northwind' }).click();
    expect(await page.locator('.queued').first().innerText()).toContain('worker-1');
  });

  it('names the method of a leader, and gives two processes of one host a row each', async () => {
    const [one, two] = [7, 8].map((pid) => ({ host: 'vm', pid, name: `vm (${pid})`, answers: true }));
    const leader = { label: 'LockService.lead', method: 'Feed.listen' };
    const holds = [
      { label: 'Feed.listen', host: 'vm', server: 'vm (8)', from: 90_000, to: 60_000 },
      { label: 'Feed.listen', host: 'vm', server: 'vm (7)', from: 60_000, to: 0 },
    ];
    const lane = { ...LOCK.lane, holds, holders: [{ ...leader, process: one, held: 60_000 }] };
    pictures.show(OVERVIEW, {
      ...LOCK,
      lane,
      queue: [{ ...leader, process: two, waited: 60_000, holds: [] }],
    });
    await page.goto(`${url}${opened}`);
    await page.getByText('Feed.listen on vm (7) has held it for 1 min.').waitFor();
    expect(await page.locator('.server').allInnerTexts()).toEqual(['vm (7)', 'vm (8)', 'vm (8)']);
    expect(await page.locator('body').innerText()).not.toContain('LockService.lead');
  });

  it("gives an old overview its own time after a lock's newer picture", async () => {
    await page.clock.setFixedTime(new Date(2027, 0, 5, 3, 0, 0));
    await page.goto(url);
    await page.getByRole('link', { name: 'import:northwind' }).click();
    await page.getByText('alive, renews its lease').waitFor();
    await page.clock.setFixedTime(new Date(2027, 0, 5, 3, 10, 0));
    await page.getByText('03:03:48').waitFor();
    await page.route(/\/(overview|lock)\?/, (route) => route.abort());
    await page.getByText('Last updated at 03:10:00').waitFor();
    await page.keyboard.press('Escape');
    await page.getByRole('link', { name: 'catalog' }).waitFor();
    expect(await page.locator('h1').innerText()).toContain('Last updated at 03:00:00, 10 min ago.');
  });

  it.each([1280, 390])('keeps long keys inside their rows at a width of %d', async (width) => {
    const long = JSON.stringify([OVERVIEW, LOCK]).replace(/northwind|<supplier>|CatalogImport/g, (word) =>
      word.padEnd(120, 'w'),
    );
    const [all, one] = JSON.parse(long) as [typeof OVERVIEW, typeof LOCK];
    const [first, ...others] = all.troubled;
    pictures.show({ ...all, troubled: [{ ...first, waiters: [] }, ...others] }, one);
    await page.setViewportSize({ width, height: 800 });
    await page.goto(url);
    const [title, next] = [
      await page.locator('.title').boundingBox(),
      await page.locator('.lane').first().boundingBox(),
    ];
    expect(next?.y).toBeGreaterThanOrEqual((title?.y ?? Infinity) + (title?.height ?? 0));
    expect(await page.evaluate('document.documentElement.scrollWidth')).toBeLessThanOrEqual(width);
    await page.getByRole('link', { name: 'catalog', exact: true }).click();
    await page.locator('.single').waitFor();
    expect(await page.evaluate('document.documentElement.scrollWidth')).toBeLessThanOrEqual(width);
  });

  it.each([
    [320, 13],
    [320, 24],
    [900, 13],
    [1280, 24],
  ])(
    'shows the count and the method of 41 waiters at a width of %d, in a font of %d',
    async (width, size) => {
      const [first] = OVERVIEW.troubled;
      const waiters = [{ ...first.waiters[0], label: 'StockService.order', count: 41 }];
      pictures.show({ ...OVERVIEW, troubled: [{ ...first, waiting: 41, waiters }] });
      await page.setViewportSize({ width, height: 800 });
      await page.goto(url);
      await page.locator('.group').waitFor();
      await page.evaluate(`document.querySelector('.group').style.font = '${size}px/1.4 system-ui'`);
      const [count, label, wait] = await Promise.all(
        ['.crowd', '.label', '.waited'].map(async (part) => {
          const box = await page.locator(`.group ${part}`).boundingBox();
          const { x, y, width, height } = box ?? { x: NaN, y: NaN, width: NaN, height: NaN };
          return { left: x, right: x + width, top: y, bottom: y + height };
        }),
      );
      expect(count.right <= label.left || count.bottom <= label.top + 1).toBe(true);
      expect(count.right).toBeLessThanOrEqual(wait.left + 1);
      expect(label.right).toBeLessThanOrEqual(wait.left + 1);
      const isCut =
        "(({ scrollWidth, clientWidth }) => scrollWidth > clientWidth)(document.querySelector('.group .label'))";
      expect(await page.evaluate(isCut)).toBe(false);
    },
  );

  it('fits on a phone', async () => {
    await page.setViewportSize({ width: 390, height: 800 });
    for (const address of [url, `${url}?again${opened}`]) {
      await page.goto(address);
      await page.locator('.card').waitFor();
      expect(await page.evaluate('document.documentElement.scrollWidth')).toBeLessThanOrEqual(390);
    }
  });

  it.each(['light', 'dark'] as const)('has enough contrast when it is %s', async (colorScheme) => {
    await page.emulateMedia({ colorScheme });
    await page.goto(url);
    await page.locator('.card').waitFor();
    const tooPale = await page.evaluate(TOO_PALE);
    expect(tooPale).toEqual([]);
  });
});

async function hide(page: Page, isHidden: boolean): Promise<void> {
  await page.evaluate(`
    Object.defineProperty(document, 'hidden', { configurable: true, value: ${isHidden} });
    document.dispatchEvent(new Event('visibilitychange'));
  `);
}

/** Texts whose contrast with what is behind them is below 4.5 to 1, the least that WCAG 2.2 asks for. */
const TOO_PALE = `(() => {
  const canvas = new OffscreenCanvas(1, 1).getContext('2d', { willReadFrequently: true });
  const luminance = (colour) => {
    canvas.fillStyle = colour;
    canvas.fillRect(0, 0, 1, 1);
    const [r, g, b] = [...canvas.getImageData(0, 0, 1, 1).data].map((value) => {
      const part = value / 255;
      return part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4;
    });
    return 0.2126 * r + 0.7152 * g + 0.0722 * b;
  };
  const behind = (element) => {
    const { backgroundColor } = getComputedStyle(element);
    return backgroundColor === 'rgba(0, 0, 0, 0)' && element.parentElement ? behind(element.parentElement) : backgroundColor;
  };
  const texts = [...document.querySelectorAll('body *')].filter((element) =>
    element.closest('svg') === null && [...element.childNodes].some((node) => node.nodeType === 3 && node.data.trim() !== ''),
  );
  if (texts.length < 40) return ['there are only ' + texts.length + ' texts'];
  return texts.flatMap((element) => {
    const [dark, light] = [luminance(getComputedStyle(element).color), luminance(behind(element))].sort((a, b) => a - b);
    const contrast = (light + 0.05) / (dark + 0.05);
    return contrast >= 4.5 ? [] : [element.textContent.trim() + ': ' + contrast.toFixed(1)];
  });
})()`;
