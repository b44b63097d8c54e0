/**
 * Provokes the faults in `faults`, and compares all that the library says with the files in `recordings`. After an intended change,
 * rewrite them, and read each changed fault whole, as a user would:
 *
 *     RECORD_MESSAGES=true npx jest test/messages
 *
 * `<…>` stands for a value that differs between runs.
 */
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { BUSY } from './faults/busy';
import { LOST } from './faults/lost';
import { MISTAKES } from './faults/mistakes';
import { ROUTES } from './faults/routes';
import { ROWS } from './faults/rows';
import { RUNNERS } from './faults/runners';
import { SHUTDOWN } from './faults/shutdown';
import { START } from './faults/start';
import { STORES } from './faults/stores';
import { TRANSACTIONS } from './faults/transactions';
import { UNAVAILABLE } from './faults/unavailable';
import { WRITES } from './faults/writes';
import { play } from './scene';

// If the machine stalls for a second, a fault with a short wait or lease can turn into another. A changed text fails each time.
jest.retryTimes(2, { logErrorsBeforeRetry: true });

describe.each(
  Object.entries({
    busy: BUSY,
    lost: LOST,
    unavailable: UNAVAILABLE,
    transactions: TRANSACTIONS,
    writes: WRITES,
    shutdown: SHUTDOWN,
    mistakes: MISTAKES,
    routes: ROUTES,
    rows: ROWS,
    runners: RUNNERS,
    start: START,
    stores: STORES,
  }),
)('the messages in %s.txt', (name, faults) => {
  const file = join(__dirname, 'recordings', `${name}.txt`);
  const titles = Object.keys(faults);
  const sections = existsSync(file) ? readFileSync(file, 'utf8').split(/\n(?=## )/) : [];
  const recorded = new Map(sections.map((text) => [text.slice('## '.length, text.indexOf('\n')), text]));

  it.each(titles)('are as recorded: %s', async (title) => {
    const said = await play(title, faults[title]);
    if (process.env.RECORD_MESSAGES === 'true') {
      recorded.set(title, said);
      writeFileSync(file, titles.flatMap((each) => recorded.get(each) ?? []).join('\n'));
    }
    expect(said).toBe(recorded.get(title));
  });
});
