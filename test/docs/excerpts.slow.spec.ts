/** An excerpt is a block of `typescript` without a file's name, on a page that links a file of `docs/examples`. */
import { readdirSync, readFileSync } from 'node:fs';
import { basename, join } from 'node:path';
import { linksOf, manualIn } from './links';
import { ROOT, snippetsIn } from './page';

/** Their pages talk about none of their lines. */
const ONLY_COPIED = ['sql-lock.schema.ts'];

const PAGES = manualIn(ROOT).map((page) => ({
  page,
  files: linksOf(join(ROOT, page))
    .filter((link) => link.includes('examples/'))
    .map((link) => basename(link)),
  excerpts: snippetsIn(page, 'typescript')
    .filter(({ file }) => file === undefined)
    .map(({ code }) => code),
}));

/** Whether the excerpt is a run of whole lines of the file, all moved left by the same amount. */
function isPartOf(file: string, excerpt: string): boolean {
  const code = `\n${readFileSync(join(ROOT, 'docs/examples', file), 'utf8')}`;
  return [0, 2, 4, 6, 8].some((depth) =>
    code.includes(`\n${excerpt.replace(/^(?=.)/gm, ' '.repeat(depth))}`),
  );
}

describe('an excerpt', () => {
  it.each(PAGES.filter(({ files }) => files.length > 0))(
    'of $page equals its lines in a linked file',
    (each) => {
      expect(each.excerpts.filter((excerpt) => !each.files.some((file) => isPartOf(file, excerpt)))).toEqual(
        [],
      );
    },
  );

  it('shows each file that its page talks about', () => {
    const shown = PAGES.flatMap(({ files, excerpts }) =>
      files.filter((file) => excerpts.some((excerpt) => isPartOf(file, excerpt))),
    );
    const hidden = readdirSync(join(ROOT, 'docs/examples')).filter((file) => !shown.includes(file));
    expect(hidden).toEqual(ONLY_COPIED);
  });
});
