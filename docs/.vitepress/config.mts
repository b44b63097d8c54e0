import { readFileSync } from 'node:fs';
import { defineConfig, type MarkdownRenderer } from 'vitepress';

/** The pages by kind. `test/docs/links.spec.ts` fails when one is missing. */
const GROUPS = {
  Start: [
    'README',
    'docs/README',
    'docs/walk-through',
    'docs/tutorial',
    'docs/five-rules',
    'docs/choosing-a-strategy',
    'docs/production',
  ],
  Guides: [
    'docs/data-layers',
    'docs/jobs',
    'docs/leaders',
    'docs/events',
    'docs/http',
    'docs/interceptor',
    'docs/limits',
    'docs/batches',
    'docs/testing',
    'docs/observability',
    'docs/dashboard',
    'docs/operations',
    'docs/troubleshooting',
  ],
  ORMs: [
    'docs/fenced-transactions',
    'docs/orms/prisma',
    'docs/orms/drizzle',
    'docs/orms/mikro-orm',
    'docs/orms/sequelize',
    'docs/orms/mongoose',
    'docs/orms/nestjs-cls',
    'docs/orms/knex',
    'docs/orms/kysely',
  ],
  Recipes: [
    'docs/recipes/idempotent-orders',
    'docs/recipes/webhook',
    'docs/recipes/double-click',
    'docs/recipes/failed-login',
    'docs/recipes/upload',
    'docs/recipes/deadlock-retry',
    'docs/recipes/tenants',
    'docs/recipes/gateway',
    'docs/recipes/optional-key',
    'docs/recipes/job-alert',
    'docs/recipes/long-work',
    'docs/recipes/queues',
    'docs/recipes/one-import',
    'docs/recipes/oauth-refresh',
    'docs/recipes/redis-down',
    'docs/recipes/prometheus',
    'docs/recipes/kubernetes',
  ],
  Stores: [
    'docs/redis-lock',
    'docs/cluster-and-sentinel',
    'docs/sql-lock',
    'docs/mysql',
    'docs/managed-services',
  ],
  Reference: [
    'docs/reference/options',
    'docs/reference/errors',
    'docs/reference/lock-service',
    'docs/reference/transactions',
    'docs/reference/nested-calls',
    'docs/reference/own-transactions',
    'docs/reference/fence',
    'docs/reference/tenants',
    'docs/reference/pools',
    'docs/reference/prisma-drizzle',
    'docs/reference/mikro-orm',
    'docs/reference/mongoose',
    'docs/reference/jobs',
    'docs/reference/leaders',
    'docs/reference/events',
    'docs/reference/limits-and-batches',
    'docs/reference/testing',
    'docs/reference/monitoring',
    'docs/reference/command',
    'docs/reference/shutdown',
    'docs/reference/packages',
    'docs/reference/glossary',
    'docs/api/index',
  ],
  'In depth': [
    'docs/guarantees',
    'docs/integrations',
    'docs/query-runners',
    'docs/own-data-layer',
    'docs/own-strategies',
    'ARCHITECTURE',
  ],
  Adopting: ['docs/comparison', 'docs/benchmarks', 'docs/migrating', 'docs/upgrading'],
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
      // The theme unfolds the group of the open page.
      collapsed: text === 'Start' ? undefined : true,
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
  const isSource = (href: string | null): boolean =>
    href !== null && /^(\.\.\/|libs\/|test\/|src\/)(?!.*\.md(#|$))/.test(href);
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
