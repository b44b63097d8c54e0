import { createServer, type Server, type AddressInfo } from 'node:net';
import { DataSource } from 'typeorm';
import { contextOf } from '../../support/typeorm/lock-data-source';
import { outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { Order, Stock } from '../../support/typeorm/stock.entity';
import {
  typeormLock,
  type TypeormLockOptions,
  typeormTransactions,
} from '../../../libs/lock/src/entries/typeorm';

/** In milliseconds; more than a timer of Node takes, which would fire at once. */
const DAYS_30 = 2_592_000_000;

describe('typeormLock on a data source that can’t lock', () => {
  it('refuses SQLite at the start, and names the strategies that work', async () => {
    const dataSource = await new DataSource({ type: 'sqljs', entities: [Stock, Order] }).initialize();
    const strategy = typeormLock()(contextOf(dataSource));
    const refusal = {
      code: 'LOCK_CONFIGURATION',
      message: expect.stringMatching(
        /"sqljs".*redisLock\(\).*memoryLock\(\), which holds in one process only/s,
      ) as string,
    };
    await expect(strategy.connect?.()).rejects.toMatchObject(refusal);
    await expect(strategy.acquire(lockRequest('a'))).rejects.toMatchObject(refusal);
    const request = { fences: [], signal: new AbortController().signal };
    const running = typeormTransactions()(contextOf(dataSource)).run(request, () => Promise.resolve());
    await expect(running).rejects.toThrow(/"sqljs".*keep the lock, remove transaction: true/);
    await expect(running).rejects.not.toThrow('redisLock()');
    await dataSource.destroy();
  });

  it('refuses CockroachDB with a reason of its own', async () => {
    const dataSource = new DataSource({ type: 'cockroachdb', timeTravelQueries: false });
    await expect(typeormLock()(contextOf(dataSource)).connect?.()).rejects.toThrow(
      /"cockroachdb": it speaks PostgreSQL's protocol/,
    );
  });

  it('refuses a data source with a stricter isolation level', async () => {
    const dataSource = new DataSource({ type: 'postgres', isolationLevel: 'SERIALIZABLE' });
    await expect(typeormLock()(contextOf(dataSource)).connect?.()).rejects.toMatchObject({
      code: 'LOCK_CONFIGURATION',
      message: expect.stringContaining('SERIALIZABLE') as string,
    });
  });

  it('says that the application has no data source', async () => {
    const strategy = typeormLock({ dataSource: 'orders' })({
      strategy: 'database',
      get: () => {
        throw new Error('Nest could not find the element');
      },
    });
    await expect(strategy.connect?.()).rejects.toMatchObject({
      code: 'LOCK_CONFIGURATION',
      strategy: 'database',
      message: expect.stringContaining('no data source named "orders"') as string,
    });
  });

  it('is inside no transaction of a missing data source, and looks for it once', () => {
    const get = jest.fn(() => {
      throw new Error('Nest could not find the element');
    });
    const transactions = typeormTransactions()({ strategy: 'transactions', get });
    expect([transactions.isActive(), transactions.isActive()]).toEqual([false, false]);
    expect(get).toHaveBeenCalledTimes(1);
  });

  it('refuses an unknown option, which might change what is locked', () => {
    const misspelt = { resource: { stock: Stock } } as object;
    expect(() => typeormLock(misspelt)).toThrow(
      expect.objectContaining({
        code: 'LOCK_CONFIGURATION',
        message: expect.stringMatching(
          /typeormLock: there is no option "resource"\. The options are .*resources/,
        ) as string,
      }) as Error,
    );
  });

  it('refuses an unknown option of typeormTransactions', () => {
    const misspelt = { timeToLive: 1_000 } as object;
    expect(() => typeormTransactions(misspelt)).toThrow(
      expect.objectContaining({
        code: 'LOCK_CONFIGURATION',
        message: expect.stringMatching(
          /typeormTransactions: there is no option "timeToLive"\. The options are .*ttl/,
        ) as string,
      }) as Error,
    );
  });

  it.each([
    [{ maxConnections: 0 }, 'maxConnections must be a whole number from 1, got 0'],
    [{ maxConnections: 1.5 }, 'got 1.5'],
    [{ connectTimeout: 1 }, 'connectTimeout must be a number of milliseconds from 10 to 2147483647, got 1'],
    [{ connectTimeout: 'soon' }, "got 'soon'"],
    [{ connectTimeout: '5ms' }, 'got 5'],
    [{ maxConnections: '0' }, 'from 1, got 0'],
    [{ connectionWaitTime: -1 }, 'connectionWaitTime must be'],
    [{ resources: 'stock' }, "such as { stock: Stock }, got 'stock'"],
    [{ resources: ['stock'] }, 'such as { stock: Stock }'],
    [{ connectTimeout: DAYS_30 }, 'connectTimeout must be'],
  ])('refuses %o when the module is defined', (options, named) => {
    expect(() => typeormLock(options as TypeormLockOptions)).toThrow(
      expect.objectContaining({
        code: 'LOCK_CONFIGURATION',
        message: expect.stringContaining(named) as string,
      }) as Error,
    );
  });

  it('takes durations and numbers as text', () => {
    const settings = { maxConnections: '3', connectTimeout: '500', connectionWaitTime: '1m' };
    expect(() => typeormLock(settings)).not.toThrow();
    expect(() => typeormTransactions({ ttl: '30s', waitTime: '5000' })).not.toThrow();
  });

  it.each([
    [{ ttl: 0 }, 'typeormTransactions: ttl must be a number of milliseconds from 100 to 86400000, got 0'],
    [{ waitTime: DAYS_30 }, 'waitTime must be'],
  ])('refuses %o for transactions when the module is defined', (options, named) => {
    expect(() => typeormTransactions(options)).toThrow(
      expect.objectContaining({ message: expect.stringContaining(named) as string }) as Error,
    );
  });
});

describe('typeormLock without a database', () => {
  let silent: Server;

  beforeAll(async () => {
    // Takes connections, and never says a word.
    silent = createServer();
    await new Promise<void>((resolve) => silent.listen(0, '127.0.0.1', resolve));
  });

  afterAll(() => new Promise((resolve) => silent.close(resolve)));

  it.each(['postgres', 'mariadb'] as const)(
    'is unavailable before a %s data source is initialised',
    async (type) => {
      const strategy = typeormLock()(contextOf(new DataSource({ type })));
      await strategy.connect?.();
      expect(await outcome(strategy.acquire(lockRequest('a')))).toBe('LOCK_UNAVAILABLE');
      expect(await outcome(strategy.inspect?.('a') ?? Promise.resolve())).toBe('LOCK_UNAVAILABLE');
      await strategy.close?.();
    },
  );

  it.each(['postgres', 'mariadb'] as const)(
    'is unavailable, and never hangs, when a %s never answers',
    async (type) => {
      const { port } = silent.address() as AddressInfo;
      const sockets: { destroy(): void }[] = [];
      silent.on('connection', (socket) => sockets.push(socket));
      const dataSource = new DataSource({
        type,
        host: '127.0.0.1',
        port,
        username: 'nobody',
        password: '',
        database: 'none',
        poolSize: 2,
      });
      // As after a start that worked: the pool is there, the server does not answer any more.
      dataSource.initialize().catch(() => undefined);
      Object.assign(dataSource, { isInitialized: true });
      const strategy = typeormLock({ connectTimeout: 100 })(contextOf(dataSource));
      expect(await outcome(strategy.acquire(lockRequest('a', { waitTime: 200 })))).toBe('LOCK_UNAVAILABLE');
      expect(await outcome(strategy.acquire(lockRequest('a', { waitTime: 0 })))).toBe('LOCK_UNAVAILABLE');
      await strategy.close?.();
      for (const socket of sockets) socket.destroy();
    },
  );
});
