import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import MarkdownIt from 'markdown-it';
import { eventually } from '../support/eventually';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { ROOT } from './page';
import { TutorialReader } from './tutorial-reader';

const STEPS = readFileSync(join(ROOT, 'demo/README.md'), 'utf8')
  .split(/^## (?=\d)/m)
  .slice(1)
  .map((text) => ({
    title: text.split('\n', 1)[0],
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

describe('the tutorial', () => {
  it('has its five steps', () => expect(STEPS).toHaveLength(5));

  // Each step goes on with the project of the one before.
  it.each(STEPS)(
    'works in step $title',
    async ({ blocks }) => {
      let [command, output] = ['', ''];
      for (const { info, content } of blocks) {
        if (info === 'sh') {
          for (command of content.trim().split('\n')) output = await reader.type(command);
        } else if (info === 'diff') reader.change(content);
        else if (info !== 'text') reader.write(content);
        // A race needn't show at the first try.
        else if (isOversold(content))
          await eventually('it oversells', async () => isOversold(await reader.type(command)), LIMIT);
        else expect(output).toBe(content);
      }
    },
    600_000,
  );
});
