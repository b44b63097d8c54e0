import { type ChildProcess, fork } from 'node:child_process';
import { once } from 'node:events';
import { compiledWorker } from '../support/compiled-worker';
import { startRedis } from '../support/servers/redis-server';
import { anyMysql, LockBench } from '../support/typeorm/lock-bench';
import { Order, Stock } from '../support/typeorm/stock.entity';

const WORKER = compiledWorker(require.resolve('./seller.worker'));

// The example shop shows the same on PostgreSQL.
describe('two servers on MySQL', () => {
  let bench: LockBench;
  let sellers: ChildProcess[] = [];

  beforeAll(async () => (bench = await LockBench.open(anyMysql)));

  afterEach(() => sellers.forEach((seller) => seller.kill('SIGKILL')));

  afterAll(() => bench.close());

  const answers = () =>
    Promise.all(sellers.map(async (seller) => Number((await once(seller, 'message'))[0])));

  it.each(['typeormLock', 'redisLock'])('sell exactly 100 chairs to 300 buyers with %s', async (strategy) => {
    const { manager } = bench.dataSource;
    for (const table of ['distributed_lock', 'stock_order']) await manager.query(`DELETE FROM ${table}`);
    await manager.save(Stock, { id: 1, sku: 'chair', quantity: 100 });
    const redis = strategy === 'redisLock' ? await startRedis() : undefined;
    const env = { ...process.env, SELLER_DATABASE_URL: bench.server.url, SELLER_REDIS_URL: redis?.url };
    sellers = [1, 2].map(() => fork(WORKER, [], { execArgv: [], env }));
    await answers();
    for (const seller of sellers) seller.send(150);
    const [first, second] = await answers();
    const { quantity } = await manager.findOneByOrFail(Stock, { id: 1 });
    expect([first + second, await manager.count(Order), quantity]).toEqual([100, 100, 0]);
  });
});
