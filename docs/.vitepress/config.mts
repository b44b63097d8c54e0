import { readFileSync } from 'node:fs';
import { defineConfig, type MarkdownRenderer } from 'vitepress';

/** The chapters of the sidebar. `test/docs/links.spec.ts` fails when a page is missing. */
const CHAPTERS = {
  Start: [
    'README',
    'docs/walk-through',
    'docs/how-it-works',
    'docs/choosing-a-strategy',
    'demo/README',
    'docs/README',
  ],
  Locking: [
    'docs/lock-a-method',
    'docs/lock-a-row',
    'docs/configuration',
    'docs/reference/lock-service',
    'docs/limits',
    'docs/batches',
    'docs/http',
    'docs/interceptor',
  ],
  Transactions: [
    'docs/five-rules',
    'docs/after-the-commit',
    'docs/fenced-transactions',
    'docs/data-layers',
    'docs/orms/prisma',
    'docs/orms/drizzle',
    'docs/orms/mikro-orm',
    'docs/orms/sequelize',
    'docs/orms/mongoose',
    'docs/orms/nestjs-cls',
    'docs/orms/knex',
    'docs/orms/kysely',
  ],
  'Jobs and events': ['docs/jobs', 'docs/leaders', 'docs/events'],
  Testing: ['docs/testing'],
  Production: [
    'docs/production',
    'docs/operations',
    'docs/redis-lock',
    'docs/cluster-and-sentinel',
    'docs/sql-lock',
    'docs/mysql',
    'docs/managed-services',
    'docs/observability',
    'docs/dashboard',
    'docs/troubleshooting',
  ],
  Recipes: [
    'docs/recipes/idempotent-orders',
    'docs/recipes/webhook',
    'docs/recipes/double-click',
    'docs/recipes/reservation',
    'docs/recipes/failed-login',
    'docs/recipes/upload',
    'docs/recipes/deadlock-retry',
    'docs/recipes/tenants',
    'docs/recipes/gateway',
    'docs/recipes/optional-key',
    'docs/recipes/job-alert',
    'docs/recipes/long-work',
    'docs/recipes/queues',
    'docs/recipes/oauth-refresh',
    'docs/recipes/redis-down',
    'docs/recipes/prometheus',
    'docs/recipes/kubernetes',
  ],
  Reference: [
    'docs/reference/options',
    'docs/reference/errors',
    'docs/reference/monitoring',
    'docs/reference/command',
    'docs/reference/packages',
    'docs/reference/glossary',
    'docs/guarantees',
    'docs/api/index',
  ],
  'Edge cases': [
    'docs/edge-cases',
    'docs/reference/transactions',
    'docs/reference/nested-calls',
    'docs/reference/own-transactions',
    'docs/reference/rows',
    'docs/reference/fence',
    'docs/reference/pools',
    'docs/reference/tenants',
    'docs/query-runners',
    'docs/reference/prisma-drizzle',
    'docs/reference/mikro-orm',
    'docs/reference/mongoose',
    'docs/integrations',
    'docs/reference/jobs',
    'docs/reference/leaders',
    'docs/reference/events',
    'docs/reference/limits-and-batches',
    'docs/reference/testing',
    'docs/reference/shutdown',
  ],
  'Compare and migrate': ['docs/comparison', 'bench/features', 'bench/figures', 'docs/migrating'],
  Extend: ['docs/own-data-layer', 'docs/own-strategies', 'ARCHITECTURE'],
  Upgrade: ['docs/upgrading', 'libs/lock/CHANGELOG'],
};

/** The chapters that a newcomer needs. The others are folded until one of their pages is open. */
const UNFOLDED = ['Start', 'Locking', 'Transactions'];

/** The pages whose first heading is the name of the package. */
const TITLES: Readonly<Record<string, string>> = { README: 'Overview' };

const PAGES = new URL('../pages/', import.meta.url);

export default defineConfig({
  title: 'nestjs-distributed-lock',
  description: 'Run a NestJS method one call at a time, across all your servers',
  srcDir: './pages',
  outDir: '../dist/docs',
  rewrites: { 'README.md': 'index.md' },
  markdown: {
    languageAlias: { redis: 'sh' },
    anchor: { slugify: anchorOf },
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
          // Guides come before the API reference, the benchmarks and the release notes.
          searchOptions: { boostDocument: (page: string) => (/\/(api|bench|libs)\//.test(page) ? 0.2 : 1) },
        },
      },
    },
    outline: [2, 3],
    sidebar: Object.entries(CHAPTERS).map(([text, pages]) => ({
      text,
      collapsed: !UNFOLDED.includes(text),
      items: pages.map((page) => ({
        text: TITLES[page] ?? titleOf(page),
        link: `/${page.replace(/^README$|index$/, '')}`,
      })),
    })),
  },
});

function titleOf(page: string): string {
  return /^# (.+)$/m.exec(readFileSync(new URL(`${page}.md`, PAGES), 'utf8'))?.[1] ?? page;
}

/** As GitHub makes it, because the pages' links are written for both. */
function anchorOf(heading: string): string {
  return heading
    .toLowerCase()
    .replace(/[^\p{L}\p{M}\p{N}\s_-]/gu, '')
    .replace(/\s/g, '-');
}

/** The site has no source files: their names stay, as text. */
function dropSourceLinks(markdown: MarkdownRenderer): void {
  const isSource = (href: string | null): boolean =>
    href !== null && /^(\.\.\/|libs\/|test\/|src\/|[\w./-]+\.(ts|lua|mjs|txt)$)(?!.*\.md(#|$))/.test(href);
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
