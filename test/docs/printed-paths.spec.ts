import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { ROOT } from './page';

/** The pages that messages name, and what those messages promise there. */
const PROMISED = {
  'data-layers': ['orms/prisma.md', 'orms/drizzle.md'],
  events: ['memory', 'shutdown'],
  'five-rules': ['## 3. Await your work', '## 4. Put a query that may fail', '## 5. Take the lock before'],
  guarantees: ['idle_in_transaction_session_timeout', 'idle_transaction_timeout', 'wait_timeout'],
  http: ['throwIfAborted'],
  integrations: ['typeorm: false', 'sequelizeTransactions()'],
  jobs: ['reference/jobs.md#outages'],
  mysql: ['Galera'],
  operations: ['InstallDistributedLock1798156800000', 'schema postgres'],
  'own-data-layer': ['dataLayerTransactions('],
  'recipes/tenants': ['onBegin: (tx)'],
  'redis-lock': ['namespace'],
  'reference/tenants': ['## A tenant set in a nested transaction'],
  troubleshooting: ['DELETE FROM distributed_lock', 'in the past'],
  upgrading: [
    'SpeedUpDistributedLock1798243200000',
    'SpeedUpDistributedLockRows1798329600000',
    'FinishDistributedLockUpgrade1798156800001',
  ],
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
