import { mkdirSync } from 'node:fs';
import { join } from 'node:path';
import { startBrowser } from './browser';
import { JOB, LOCK, OVERVIEW } from './sample';
import { SamplePictures, startSamplePage } from './sample-page';

const FOLDER = join(__dirname, '../../docs/dashboard');
const PICTURES = [
  { name: 'overview', colorScheme: 'dark', address: '', width: 1280 },
  { name: 'lock', colorScheme: 'light', address: '#lock=import%3Anorthwind', width: 1280 },
  { name: 'job', colorScheme: 'light', address: '#lock=invoices', width: 390 },
] as const;

/** Takes the pictures of README and docs: `npm run docs:pictures`. Their font is Noto Sans (fonts-noto-core, -mono). */
async function main(): Promise<void> {
  mkdirSync(FOLDER, { recursive: true });
  const pictures = new SamplePictures();
  const { app, url } = await startSamplePage(pictures, { guards: 'none', release: true });
  const browser = await startBrowser();
  try {
    for (const { name, colorScheme, address, width } of PICTURES) {
      pictures.show(OVERVIEW, name === 'job' ? JOB : LOCK);
      const page = await browser.newPage({
        ...{ colorScheme, viewport: { width, height: 400 }, deviceScaleFactor: 1.5 },
        ...{ reducedMotion: 'reduce', timezoneId: 'UTC' },
      });
      await page.clock.install({ time: new Date('2026-12-17T03:14:00Z') });
      await page.clock.pauseAt(new Date('2026-12-17T03:14:07Z'));
      await page.goto(`${url}${address}`);
      await page.locator('.card, dl').first().waitFor();
      await page.screenshot({ path: join(FOLDER, `${name}.png`), fullPage: true });
    }
  } finally {
    await browser.close();
    await app.close();
  }
}

main().catch((error: unknown) => {
  process.exitCode = 1;
  console.error(error);
});
