// Runs the recipe for long work with an old lock. After the last step it tells its test, and waits to be killed.
import { setTimeout as sleep } from 'node:timers/promises';
import { startCatalog } from './long-work-application';

/** The library asks the store about a token that is over 30 seconds old. */
const AGE = 31_000;

const [database, store, steps] = process.argv.slice(2);
process.on('disconnect', () => process.exit());

void startCatalog(database, store).then(({ sync }) => {
  const pages = Array.from({ length: Number(steps) }, (_, page) => `data:,${page}`);
  return sync.run(pages, async (page) => {
    if (page === pages[0]) await sleep(AGE);
    if (page === pages.at(-1)) await new Promise(() => process.send?.('done'));
  });
});
