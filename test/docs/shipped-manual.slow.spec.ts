import { execFileSync } from 'node:child_process';
import { cpSync, mkdirSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { basename, join, relative } from 'node:path';
import { deadLinksOf, linksOf, manualIn, targetOf, tokensOf } from './links';
import { ROOT } from './page';

const PAGES = manualIn(ROOT);
const CHANGELOG = 'libs/lock/CHANGELOG.md';

let cache: string;
beforeAll(() => (cache = mkdtempSync(join(tmpdir(), 'shipped-manual-'))));
afterAll(() => rmSync(cache, { recursive: true }));

describe.each(['the tarball', 'a git install'])('the manual in %s', (kind) => {
  let folder: string;

  beforeAll(() => {
    const root = mkdtempSync(join(cache, 'clone-'));
    for (const file of [...PAGES, CHANGELOG, 'docs/examples'])
      cpSync(join(ROOT, file), join(root, file), { recursive: true });
    folder = kind === 'the tarball' ? join(root, 'libs/lock') : root;
    // npm runs `prepare` twice.
    for (let run = 0; run < 2; run += 1) call('shipManual', root, folder);
  });

  it('has no dead link', () => {
    expect(PAGES.flatMap((page) => deadLinksOf(join(folder, page)))).toEqual([]);
  });

  it('leads to the changelog, which links to no other file', () => {
    const page = join(folder, 'docs/README.md');
    expect(linksOf(page).map((link) => basename(targetOf(page, link).file))).toContain('CHANGELOG.md');
    expect(linksOf(join(ROOT, CHANGELOG)).filter((link) => !link.startsWith('#'))).toEqual([]);
  });

  it('keeps all text and code', () => {
    for (const page of PAGES) expect(textOf(join(folder, page))).toEqual(textOf(join(ROOT, page)));
  });

  it('keeps the links between pages, and those to examples and the web', () => {
    const keptOf = (top: string) =>
      PAGES.flatMap((page) =>
        linksOf(join(top, page)).filter(
          (link) =>
            /^https:|examples\//.test(link) ||
            PAGES.includes(relative(top, targetOf(join(top, page), link).file)),
        ),
      );
    expect(keptOf(folder)).toEqual(keptOf(ROOT));
  });
});

it('rewrites pages in place only in a clone of npm', () => {
  const clone = join(cache, '_cacache/tmp/git-clone1');
  mkdirSync(clone, { recursive: true });
  expect([clone, cache, ROOT].map((root) => call('isGitInstall', root))).toEqual(['true', 'false', 'false']);
});

function call(name: string, ...args: string[]): string {
  const code = `import('./ship-manual.mjs').then((all) => process.stdout.write(String(all.${name}(...process.argv.slice(1)))))`;
  const options = { cwd: join(ROOT, 'libs/lock'), env: { npm_config_cache: cache } };
  return String(execFileSync(process.execPath, ['-e', code, ...args], options));
}

function textOf(document: string): readonly string[] {
  return tokensOf(document).map(
    ({ children, content }) =>
      children
        ?.map((each) =>
          each.type === 'image' ? `(Picture in the repository. ${each.content})` : each.content,
        )
        .join('') ?? content,
  );
}
