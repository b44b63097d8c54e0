import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { deadLinksOf, linksOf, manualIn, targetOf, tokensOf } from './links';
import { ROOT } from './page';

const DOCUMENTS = [
  ...manualIn(ROOT),
  'ARCHITECTURE.md',
  'CONTRIBUTING.md',
  'SECURITY.md',
  'libs/lock/CHANGELOG.md',
  'bench/figures.md',
  'bench/targets.md',
];
/** This page only leads the readers of old messages on. */
const POINTER = 'docs/prisma-drizzle-knex-kysely.md';
const GUIDES = DOCUMENTS.filter((document) => document.startsWith('docs/') && document !== POINTER);

/** The entries of the glossary that a reader can't guess, and how a page spells them. */
const TERMS = {
  'data-layer': /\bdata layers?\b/i,
  fence: /\bfence[ds]?\b/i,
  'fencing-token': /\bfencing tokens?\b/i,
  holder: /\bholders?\b/i,
  lease: /\bleases?\b/i,
  'mapped-row': /\bmapped rows?\b/i,
  outbox: /\boutbox\b/i,
  resource: /^`resources`$/,
  tick: /\bticks?\b/i,
  'transactional-call': /\btransactional calls?\b/i,
  ttl: /^`ttl`$/,
  waiter: /\bwaiters?\b/i,
};

describe('a link', () => {
  it.each(DOCUMENTS)('of %s leads to an existing file and heading', (document) => {
    expect(deadLinksOf(join(ROOT, document))).toEqual([]);
  });

  it('leads to each guide from the index', () => {
    const index = join(ROOT, 'docs/README.md');
    const linked = [index, ...linksOf(index).map((link) => targetOf(index, link).file)];
    expect(GUIDES.filter((guide) => !linked.includes(join(ROOT, guide)))).toEqual([]);
  });

  it('leads to each guide from the sidebar of the site', () => {
    const sidebar = readFileSync(join(ROOT, 'docs/.vitepress/config.mts'), 'utf8');
    const missing = GUIDES.filter((guide) => !sidebar.includes(`'${guide.slice(0, -3)}'`));
    expect(missing).toEqual(['docs/previews.md']); // the page about upgrading leads there
  });

  it('leads to the glossary from the first use of a term', () => {
    const pages = ['README.md', ...GUIDES.filter((guide) => guide !== 'docs/reference/glossary.md')];
    expect(pages.flatMap((page) => unlinkedTermsOf(page).map((term) => `${page}: ${term}`))).toEqual([]);
  });
});

/** Headings, and the texts of other links, don't count as a use. */
function unlinkedTermsOf(page: string): readonly string[] {
  const tokens = tokensOf(join(ROOT, page));
  const inline = tokens.flatMap(({ children }, at) =>
    tokens[at - 1]?.type === 'heading_open' ? [] : (children ?? []),
  );
  return Object.entries(TERMS).flatMap(([term, spelling]) => {
    const linkAt = inline.findIndex((token) => String(token.attrGet('href')).endsWith(`glossary.md#${term}`));
    let isInLink = false;
    const isUsed = inline.slice(0, linkAt < 0 ? undefined : linkAt).some(({ type, content }) => {
      if (type.startsWith('link_')) isInLink = type === 'link_open';
      if (type === 'code_inline') return !isInLink && spelling.source === `^\`${content}\`$`;
      return !isInLink && type === 'text' && spelling.test(content);
    });
    return isUsed ? term : [];
  });
}
