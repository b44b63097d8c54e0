import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { ROOT } from './page';

/** The pages that messages name, and what those messages promise there. */
const PROMISED = {
  'edge-cases/events': ['## When memory is short'],
  'edge-cases/pools': ['## The reserved connection', 'query_timeout'],
  'edge-cases/tenants': ['## The rule'],
  'guides/events': ['## RabbitMQ: a setup that loses no events'],
  'guides/http': ['throwIfAborted'],
  'guides/jobs': ['edge-cases/jobs.md#outages'],
  'guides/lock-table': ['transactions.md', 'schema postgres'],
  'guides/mysql': ['Galera'],
  'guides/own-data-layer': ['dataLayerTransactions('],
  'guides/tenants': ['onBegin: (tx)'],
  'guides/transactions': ['idle_in_transaction_session_timeout', 'idle_transaction_timeout', 'wait_timeout'],
  production: [
    '## Upgrade the library',
    'SpeedUpDistributedLockRows1798329600000',
    'FinishDistributedLockUpgrade1798156800001',
    'CHANGELOG.md#older-lock-tables',
  ],
  'reference/integrations': ['typeorm: false', 'sequelizeTransactions()'],
  rules: ['## 4. The method is one transaction', 'when a query fails', '## 5. Take the lock first'],
  'stores/redis-lock': ['namespace'],
  troubleshooting: ['DELETE FROM distributed_lock', 'in the past'],
};

const read = (path: string) => readFileSync(join(ROOT, path), 'utf8');

it.each(Object.entries(PROMISED))('docs/%s.md has what messages promise', (page, promised) => {
  expect(promised.filter((text) => !read(`docs/${page}.md`).includes(text))).toEqual([]);
});

it('has every page that a message, a comment or the changelog names', () => {
  const sources = readdirSync(join(ROOT, 'libs/lock/src'), { recursive: true, encoding: 'utf8' })
    .filter((file) => /\.(ts|lua)$/.test(file))
    .map((file) => `libs/lock/src/${file}`);
  const named = [...sources, 'libs/lock/CHANGELOG.md'].flatMap(
    (file) => read(file).match(/\bdocs\/[\w/-]+\.md/g) ?? [],
  );
  expect(named.length).toBeGreaterThan(30);
  expect(named.filter((page) => !existsSync(join(ROOT, page)))).toEqual([]);
});
