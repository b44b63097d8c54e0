import { fork } from 'node:child_process';
import { once } from 'node:events';
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';
import { join } from 'node:path';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { startPostgres } from '../support/servers/postgres-server';
import { startRedis } from '../support/servers/redis-server';
import type { SharedServer } from '../support/servers/shared-server';
import { tablesOf } from './additions';
import { PAGE, startCatalog } from './long-work-application';

const KEY = 'catalog-sync';
const STEPS = 2_000;
/** The default `ttl`, and the margin of `sqlLock()`. */
const MAX_LEASE = 10_200;

describe.each(['redisLock', 'sqlLock'])('long work with %s', (strategy) => {
  let database: SharedServer;
  let store: SharedServer;
  let catalog: Awaited<ReturnType<typeof startCatalog>>;
  const query = (sql: string) => catalog.app.get(DataSource).query<unknown[]>(sql);

  beforeEach(async () => {
    database = await startPostgres();
    store = strategy === 'sqlLock' ? database : await startRedis();
    catalog = await startCatalog(database.url, store.url);
    await query(tablesOf(PAGE).join(''));
  });
  afterEach(async () => {
    await catalog.app.close();
    for (const server of new Set([store, database])) await server.stop();
  });

  it('stops when it has lost its lock, and keeps its earlier steps', async () => {
    const asked = gate();
    const site = createServer(({ url }, response) => (url === '/2' ? asked.open() : response.end(url)));
    await once(site.listen(0, '127.0.0.1'), 'listening');
    const pages = [1, 2, 3].map((page) => `http://127.0.0.1:${(site.address() as AddressInfo).port}/${page}`);
    const announce = jest.fn();
    const failed = expect(catalog.sync.run(pages, announce)).rejects.toMatchObject({ code: 'LOCK_LOST' });
    await asked.passed;
    expect(announce.mock.calls).toEqual([[pages[0]]]);
    await catalog.locks.forceRelease(KEY);
    await failed.finally(() => site.close().closeAllConnections());
    expect(await query('SELECT content FROM catalog_page')).toEqual([{ content: '/1' }]);
  });

  it('stores no error page', async () => {
    const site = createServer((_, response) => response.writeHead(502).end('Bad Gateway'));
    await once(site.listen(0, '127.0.0.1'), 'listening');
    const run = catalog.sync.run([`http://127.0.0.1:${(site.address() as AddressInfo).port}`], jest.fn());
    await expect(run.finally(() => site.close().closeAllConnections())).rejects.toThrow('502');
    expect(await query('SELECT * FROM catalog_page')).toEqual([]);
  });

  it('leaves a lease of one ttl when it is killed after 2,000 steps', async () => {
    const holder = fork(join(__dirname, 'long-work.worker.ts'), [database.url, store.url, String(STEPS)], {
      // `fetch` takes its listener from the signal only at a garbage collection.
      execArgv: ['--import', 'tsx', '--disable-warning=MaxListenersExceededWarning'],
    });
    holder.once('message', () => holder.kill('SIGKILL'));
    expect(await once(holder, 'exit')).toEqual([null, 'SIGKILL']);
    await eventually('the store reports the lease', async () => {
      const { holders } = await catalog.locks.inspect(KEY);
      expect(holders[0]?.remaining ?? 0).toBeLessThanOrEqual(MAX_LEASE);
      return true;
    });
    const rows = await catalog.locks.run(KEY, () => query('SELECT * FROM catalog_page'), { waitTime: '1m' });
    expect(rows).toHaveLength(STEPS);
  }, 600_000);
});
