import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import MarkdownIt from 'markdown-it';
import { eventually } from '../support/eventually';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { ROOT } from './page';
import { TutorialReader } from './tutorial-reader';

const STEPS = readFileSync(join(ROOT, 'docs/tutorial.md'), 'utf8')
  .split(/^## (?=\d)/m)
  .slice(1)
  .map((text) => ({
    title: text.split('\n', 1)[0],
    text,
    blocks: new MarkdownIt().parse(text, {}).filter(({ type }) => type === 'fence'),
  }));

const LIMIT = 120_000;

let postgres: SharedServer;
let reader: TutorialReader;

beforeAll(async () => {
  postgres = await sharedPostgres();
  reader = new TutorialReader(postgres.url);
});

afterAll(async () => {
  await reader?.close();
  await postgres?.stop();
});

const isOversold = (output: string) => Number(/(\d+) sold/.exec(output)?.[1]) > 5;

/** Both servers together log the line at most once per tick. */
async function expectOncePerTick(shown: string) {
  const line = shown.slice(shown.indexOf('LOG')).trim();
  const runs = () => [...reader.shops.values()].flatMap(({ output }) => output.split(line).slice(1)).length;
  const [since, before] = [Date.now(), runs()];
  await eventually('the job runs', () => runs() >= before + 4, LIMIT);
  // One more, because the log of an earlier tick may come late.
  expect(runs() - before).toBeLessThanOrEqual(Math.floor(Date.now() / 3_000) - Math.floor(since / 3_000) + 1);
}

describe('the tutorial', () => {
  it('has its eight steps', () => expect(STEPS).toHaveLength(8));

  // Each step goes on with the project of the one before.
  it.each(STEPS)(
    'works in step $title',
    async ({ text, blocks }) => {
      let [command, output] = ['', ''];
      for (const { info, content } of blocks) {
        if (info === 'sh') {
          for (command of content.trim().split('\n')) output = await reader.type(command);
          if (command === 'npm test') expect(output).toContain('2 passed');
        } else if (info === 'diff') reader.change(content);
        else if (info !== 'text') reader.write(content);
        else if (content.includes('[ReportJob]')) await expectOncePerTick(content);
        // A race needn't show at the first try.
        else if (isOversold(content))
          await eventually('it oversells', async () => isOversold(await reader.type(command)), LIMIT);
        else expect(output).toBe(content);
      }
      for (const [, port, path] of text.matchAll(/Open `http:\/\/127.0.0.1:(\d+)(\S+)`/g)) {
        const page = await fetch(`http://127.0.0.1:${reader.shops.get(port)?.port}${path}`);
        expect([page.status, page.headers.get('content-type')]).toEqual([
          200,
          expect.stringContaining('html'),
        ]);
      }
    },
    600_000,
  );
});
