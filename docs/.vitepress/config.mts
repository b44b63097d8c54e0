import { readFileSync } from 'node:fs';
import { defineConfig, type MarkdownRenderer } from 'vitepress';

/** The pages by kind. `test/docs/links.spec.ts` fails when one is missing. */
const GROUPS = {
  Start: [
    'README',
    'docs/README',
    'docs/tutorial',
    'docs/walk-through',
    'docs/production',
    'docs/recipes',
    'docs/five-rules',
    'docs/choosing-a-strategy',
    'docs/troubleshooting',
  ],
  Guides: [
    'docs/jobs',
    'docs/leaders',
    'docs/events',
    'docs/sql-lock',
    'docs/http',
    'docs/idempotent-orders',
    'docs/limits',
    'docs/tenants',
    'docs/query-runners',
    'docs/batches',
    'docs/testing',
    'docs/observability',
    'docs/dashboard',
    'docs/operations',
    'docs/mysql',
    'docs/managed-services',
    'docs/cluster-and-sentinel',
    'docs/own-strategies',
    'docs/migrating',
    'docs/upgrading',
    'docs/previews',
  ],
  ORMs: [
    'docs/data-layers',
    'docs/mikro-orm',
    'docs/sequelize',
    'docs/prisma',
    'docs/drizzle',
    'docs/prisma-drizzle-knex-kysely',
    'docs/knex',
    'docs/kysely',
    'docs/mongoose',
    'docs/own-data-layer',
  ],
  Concepts: [
    'docs/fenced-transactions',
    'docs/integrations',
    'docs/redis-lock',
    'docs/architecture',
    'docs/comparison',

    'docs/benchmarks',
  ],
  Reference: ['docs/reference', 'docs/glossary', 'docs/inside-a-lock', 'docs/guarantees', 'docs/api/index'],
};

const PAGES = new URL('../pages/', import.meta.url);

export default defineConfig({
  title: 'nestjs-distributed-lock',
  description: 'Run a NestJS method one call at a time, across all your servers',
  srcDir: './pages',
  outDir: '../dist/docs',
  rewrites: { 'README.md': 'index.md' },
  markdown: {
    languageAlias: { redis: 'sh' },
    config(markdown) {
      dropSourceLinks(markdown);
      keepDiagrams(markdown);
    },
  },
  themeConfig: {
    search: {
      provider: 'local',
      options: {
        miniSearch: {
          // Guides come before the API reference.
          searchOptions: { boostDocument: (page: string) => (page.includes('/api/') ? 0.2 : 1) },
        },
      },
    },
    outline: [2, 3],
    sidebar: Object.entries(GROUPS).map(([text, pages]) => ({
      text,
      items: pages.map((page) =>
        page === 'README'
          ? { text: 'Overview', link: '/' }
          : { text: titleOf(page), link: `/${page.replace(/index$/, '')}` },
      ),
    })),
  },
});

function titleOf(page: string): string {
  return /^# (.+)$/m.exec(readFileSync(new URL(`${page}.md`, PAGES), 'utf8'))?.[1] ?? page;
}

/** The site has no source files: their names stay, as text. */
function dropSourceLinks(markdown: MarkdownRenderer): void {
  const isSource = (href: string | null): boolean => href !== null && /^(\.\.\/|libs\/|test\/|src\/)(?!.*\.md(#|$))/.test(href);
  markdown.core.ruler.push('drop-source-links', ({ tokens }) => {
    for (const { children } of tokens) {
      let isDropped = false;
      for (const token of children ?? []) {
        if (token.type === 'link_open') isDropped = isSource(token.attrGet('href'));
        if (isDropped && token.type.startsWith('link_'))
          Object.assign(token, { type: 'text', tag: '', content: '' });
      }
    }
  });
}

/** The theme draws diagrams in the browser. An indented block looks like any other code. */
function keepDiagrams(markdown: MarkdownRenderer): void {
  const { fence } = markdown.renderer.rules;
  markdown.renderer.rules.code_block = (...args) => fence?.(...args) ?? '';
  markdown.renderer.rules.fence = (tokens, index, ...rest) => {
    const token = tokens[index];
    return token?.info === 'mermaid'
      ? `<pre class="mermaid" v-pre>${markdown.utils.escapeHtml(token.content)}</pre>`
      : (fence?.(tokens, index, ...rest) ?? '');
  };
}
