import { type RedisServer, startRedis } from '../support/servers/redis-server';
import { describeWithTwin } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';
import { Buyer } from './buyer';

const TTL = 1_000;

/**
 * Redis queues the buyers, and the database rejects late writes. The tests cause the accidents that fencing prevents.
 */
describeWithTwin('MySQL', 'two buyers with a Redis lock, and fenced transactions', (bench) => {
  let redis: RedisServer;
  let buyers: readonly Buyer[] = [];

  beforeAll(async () => {
    redis = await startRedis();
  });

  beforeEach(async () => {
    await bench.dataSource.query('DELETE FROM distributed_lock');
    await bench.dataSource.getRepository(Stock).save({ id: 1, sku: 'chair', quantity: 10 });
  });

  afterEach(() => Promise.all(buyers.map((buyer) => buyer.end())));

  afterAll(() => redis.stop());

  /** @param transactionTtl - that of the first buyer */
  const pair = (transactionTtl?: number): readonly [Buyer, Buyer] => {
    const addresses = { database: bench.server.url, redis: redis.url };
    return (buyers = [new Buyer(addresses, transactionTtl), new Buyer(addresses)] as const);
  };

  const quantity = async (): Promise<number> =>
    (await bench.dataSource.getRepository(Stock).findOneByOrFail({ id: 1 })).quantity;

  /** @param ttl - after a loss of data, Redis keeps the lock closed for that long */
  const buy = async (buyer: Buyer, way: 'fenced' | 'unfenced', ttl = 60_000): Promise<void> => {
    expect(await buyer.tell({ do: 'lock', ttl })).toBe('done');
    expect(await buyer.tell({ do: 'read', way })).toBe('done');
    expect(await buyer.tell({ do: 'write' })).toBe('done');
    expect(await buyer.tell({ do: 'release' })).toBe('done');
  };

  it('lose an update without fencing when the first pauses beyond its lease', async () => {
    const [first, second] = pair();
    await first.tell({ do: 'lock', ttl: TTL });
    await first.tell({ do: 'read', way: 'unfenced' });
    first.stop();
    await buy(second, 'unfenced');
    first.goOn();
    expect(await first.tell({ do: 'write' })).toBe('done');
    // Two buyers have bought, but only one chair is missing.
    expect(await quantity()).toBe(9);
  });

  it('lose nothing with fencing: the first is refused', async () => {
    const [first, second] = pair();
    await first.tell({ do: 'lock', ttl: TTL });
    first.stop();
    await buy(second, 'fenced');
    first.goOn();
    // Either the database or the buyer's own lease notices first.
    expect(['LOCK_STALE', 'LOCK_LOST']).toContain(await first.tell({ do: 'read', way: 'fenced' }));
    expect(await quantity()).toBe(9);
  });

  it('lose nothing with fencing when the first pauses in its transaction', async () => {
    const [first, second] = pair(2 * TTL);
    await first.tell({ do: 'lock', ttl: TTL });
    await first.tell({ do: 'read', way: 'fenced' });
    first.stop();
    await buy(second, 'fenced');
    first.goOn();
    expect(await first.tell({ do: 'write' })).not.toBe('done');
    expect(await quantity()).toBe(9);
  });

  it('lose an update without fencing when Redis lost the lock', async () => {
    const [first, second] = pair();
    await first.tell({ do: 'lock', ttl: 60_000 });
    await first.tell({ do: 'read', way: 'unfenced' });
    await redis.ask('FLUSHALL');
    await buy(second, 'unfenced', TTL);
    expect(await first.tell({ do: 'write' })).toBe('done');
    expect(await quantity()).toBe(9);
  });

  it('lose nothing with fencing when Redis lost the lock', async () => {
    const [first, second] = pair();
    await first.tell({ do: 'lock', ttl: 60_000 });
    await redis.ask('FLUSHALL');
    await buy(second, 'fenced', 3 * TTL);
    expect(await first.tell({ do: 'read', way: 'fenced' })).toBe('LOCK_STALE');
    expect(await quantity()).toBe(9);
  });

  it('lose an update when the lock is released before the commit', async () => {
    const [first, second] = pair();
    await first.tell({ do: 'lock', ttl: TTL });
    await first.tell({ do: 'read', way: 'released before the commit' });
    await first.tell({ do: 'release' });
    await buy(second, 'unfenced');
    expect(await first.tell({ do: 'write' })).toBe('done');
    expect(await quantity()).toBe(9);
  });
});
