import { readFileSync } from 'node:fs';
import { defineConfig, type MarkdownRenderer } from 'vitepress';

/** The chapters of the sidebar. `test/docs/links.slow.spec.ts` fails when a page is missing. */
const CHAPTERS = {
  Start: [
    'README',
    'docs/lock-a-write',
    'docs/rules',
    'docs/jobs-and-long-work',
    'docs/test-and-ship',
    'demo/README',
    'docs/README',
  ],
  'Set up': [
    'docs/guides/configuration',
    'docs/guides/choosing-a-strategy',
    'docs/guides/lock-table',
    'docs/guides/migrating',
  ],
  Lock: [
    'docs/guides/keys',
    'docs/guides/lock-a-row',
    'docs/guides/interceptor',
    'docs/guides/waiting',
    'docs/guides/limits',
    'docs/guides/batches',
    'docs/guides/http',
  ],
  Write: [
    'docs/guides/transactions',
    'docs/guides/after-the-commit',
    'docs/guides/outbox',
    'docs/guides/payments',
    'docs/guides/repeated-requests',
    'docs/guides/reservation',
    'docs/guides/upload',
    'docs/guides/deadlock-retry',
    'docs/guides/tenants',
    'docs/guides/oauth-refresh',
  ],
  'Background work': [
    'docs/guides/jobs',
    'docs/guides/long-work',
    'docs/guides/leaders',
    'docs/guides/events',
    'docs/guides/queues',
  ],
  Operate: [
    'docs/guides/testing',
    'docs/guides/observability',
    'docs/guides/dashboard',
    'docs/guides/stuck-locks',
    'docs/guides/mysql',
    'docs/guides/managed-services',
  ],
  ORMs: [
    'docs/orms/typeorm',
    'docs/orms/prisma',
    'docs/orms/drizzle',
    'docs/orms/mikro-orm',
    'docs/orms/sequelize',
    'docs/orms/mongoose',
    'docs/orms/knex',
    'docs/orms/kysely',
    'docs/orms/nestjs-cls',
  ],
  Stores: [
    'docs/stores/typeorm-lock',
    'docs/stores/redis-lock',
    'docs/stores/cluster-and-sentinel',
    'docs/stores/sql-lock',
    'docs/stores/quorum-lock',
  ],
  Production: ['docs/production', 'docs/troubleshooting', 'docs/guarantees', 'libs/lock/CHANGELOG'],
  Reference: [
    'docs/reference/options',
    'docs/reference/errors',
    'docs/reference/lock-service',
    'docs/reference/command',
    'docs/reference/monitoring',
    'docs/reference/packages',
    'docs/reference/integrations',
    'docs/reference/glossary',
    'docs/api/index',
  ],
  'Edge cases': [
    'docs/edge-cases/transactions',
    'docs/edge-cases/nested-calls',
    'docs/edge-cases/own-transactions',
    'docs/edge-cases/rows',
    'docs/edge-cases/pools',
    'docs/edge-cases/tenants',
    'docs/edge-cases/prisma-drizzle',
    'docs/edge-cases/mikro-orm',
    'docs/edge-cases/jobs',
    'docs/edge-cases/events',
    'docs/edge-cases/testing',
  ],
  Compare: ['docs/comparison', 'bench/features', 'bench/figures'],
  Extend: ['docs/guides/own-data-layer', 'docs/guides/own-strategies', 'ARCHITECTURE'],
};

/** The chapters that a newcomer needs. The others are folded until one of their pages is open. */
const UNFOLDED = ['Start'];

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
