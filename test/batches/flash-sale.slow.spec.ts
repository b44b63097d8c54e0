import { type ChildProcess, fork } from 'node:child_process';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { DATABASES, LockBench } from '../support/typeorm/lock-bench';
import { Order, Stock } from '../support/typeorm/stock.entity';
import type { Told } from './seller.worker';

const WORKER = compiledWorker(require.resolve('./seller.worker'));
const CHAIRS = 200;
const MAX_WAIT_MS = 90_000;

const TWO_DATABASES = DATABASES.filter(({ database }) => database !== 'MariaDB');

describe.each(TWO_DATABASES)('a flash sale with batch on $database', ({ database, start: startServer }) => {
  let bench: LockBench;
  let sellers: ChildProcess[] = [];
  let redis: RedisServer | undefined;
  let told: Told[] = [];

  const all = (wanted: string) => told.filter(([what]) => what === wanted).map(([, value]) => value);
  const heard = (what: string, count = 1) => eventually(what, () => all(what).length >= count, MAX_WAIT_MS);

  beforeAll(async () => (bench = await LockBench.open(startServer)));
  afterAll(() => bench.close());
  afterEach(async () => {
    for (const seller of sellers) seller.kill('SIGKILL');
    await redis?.stop();
  });

  async function start(strategy: string, count: number): Promise<void> {
    const { manager } = bench.dataSource;
    for (const table of ['distributed_lock', 'stock_order']) await manager.query(`DELETE FROM ${table}`);
    await manager.save(Stock, { id: 1, sku: 'chair', quantity: CHAIRS });
    redis = strategy === 'redisLock' ? await startRedis() : undefined;
    const env = { ...process.env, SELLER_DATABASE_URL: bench.server.url, SELLER_REDIS_URL: redis?.url };
    const own: Told[] = (told = []);
    sellers = Array.from({ length: count }, () => fork(WORKER, [], { execArgv: ['--expose-gc'], env }));
    for (const seller of sellers) seller.on('message', (message: Told) => own.push(message));
    await heard('ready', count);
  }

  it.each(['typeormLock', 'redisLock'])(
    'stores each answered sale once with %s, though buyers hang up and a server is killed',
    async (strategy) => {
      await start(strategy, 3);
      const [victim, ...others] = sellers;
      victim.send('sell, then hang');
      await heard('hangs');
      for (const seller of others) seller.send('sell');
      await heard('hung up');
      victim.kill('SIGKILL');
      await heard('done', 2);

      const { manager } = bench.dataSource;
      const stored = (await manager.find(Order)).map(({ buyer }) => buyer);
      const { quantity } = await manager.findOneByOrFail(Stock, { id: 1 });
      expect([stored.length, new Set(stored).size, quantity]).toEqual([CHAIRS, CHAIRS, 0]);
      expect(stored).toEqual(expect.arrayContaining(all('sold')));
      expect(
        [...all('hung up'), ...all('sold out')].filter((buyer) => stored.includes(buyer as string)),
      ).toEqual([]);
      expect([all('wrong answer'), Math.max(...(all('run') as number[]))]).toEqual([[], 8]);
    },
    3 * MAX_WAIT_MS,
  );

  if (database === 'PostgreSQL') {
    it(
      'needs under 2.5 KB per waiting call',
      async () => {
        await start('redisLock', 1);
        sellers[0].send('weigh');
        await heard('bytes');
        expect(all('bytes')[0]).toBeLessThan(2_500);
      },
      2 * MAX_WAIT_MS,
    );
  }
});
