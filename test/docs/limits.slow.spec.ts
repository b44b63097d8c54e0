import { once } from 'node:events';
import { createServer, type Server, type ServerResponse } from 'node:http';
import type { AddressInfo } from 'node:net';
import { BullModule, getQueueToken } from '@nestjs/bullmq';
import type { INestApplicationContext, Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Job, type Queue } from 'bullmq';
import { currentLease, LockService, outsideLocks } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { tablesOf } from './additions';
import { loaderOf } from './page';
import { addedToReadme, README } from './readme-module';

const PAGE = 'docs/guides/limits.md';

describe('the page about limits', () => {
  const load = loaderOf([PAGE, README]);
  const apps: INestApplicationContext[] = [];
  let redis: RedisServer;
  let postgres: SharedServer;

  beforeAll(async () => ([redis, postgres] = [await startRedis(), await sharedPostgres()]));
  afterEach(() => Promise.all(apps.splice(0).map((app) => app.close())));
  afterAll(() => Promise.all([redis.stop(), postgres.stop()]));

  /** Starts another server. */
  async function start(store = redis): Promise<INestApplicationContext> {
    const locks = { strategy: redisLock({ url: store.url }), transactions: typeormTransactions() };
    const { imports = [], providers } = addedToReadme(PAGE, load, postgres.url, locks);
    const queues = BullModule.forRoot({ connection: { url: redis.url } });
    const module = { module: class {}, imports: [queues, ...imports], providers };
    const app = await NestFactory.createApplicationContext(module, { logger: false, abortOnError: false });
    apps.push(app);
    return app.init();
  }

  async function untilWaiting(key: string, count: number): Promise<void> {
    await eventually(`${count} wait for ${key}`, async () => {
      return (await apps[0]?.get(LockService).inspect(key))?.waiters.length === count;
    });
  }

  describe('calls an API', () => {
    let api: Server;
    const requests: ServerResponse[] = [];
    const before = process.env.EXCHANGE_API;

    beforeAll(async () => {
      api = createServer((_, response) => requests.push(response)).listen(0, '127.0.0.1');
      await once(api, 'listening');
      process.env.EXCHANGE_API = `http://127.0.0.1:${(api.address() as AddressInfo).port}`;
    });
    afterAll(() => {
      if (before === undefined) delete process.env.EXCHANGE_API;
      else process.env.EXCHANGE_API = before;
      api.close();
    });

    it('five times at once from two servers, then once per ended call', async () => {
      const { ExchangeRates } = load('./exchange-rates');
      const servers = [await start(), await start()];
      const rates = servers.map((app) => app.get<RatesOfPage>(ExchangeRates as Type));
      const calls = [...rates, ...rates, ...rates, ...rates].map((each) => each.rate('KRW'));
      for (let answered = 0; answered < calls.length; answered += 1) {
        const left = calls.length - answered;
        await eventually('the next request', () => requests.length === Math.min(5, left));
        await untilWaiting('exchange-api', Math.max(0, left - 5));
        expect(requests).toHaveLength(Math.min(5, left));
        requests.shift()?.end('1700');
      }
      expect(await Promise.all(calls)).toEqual(Array(8).fill(1_700));
    });

    it.each([
      [429, ''],
      [503, '503'],
      [200, '<h1>Maintenance</h1>'],
    ])('and takes status %i with %j for no rate', async (status, body) => {
      const rates = (await start()).get<RatesOfPage>(load('./exchange-rates')['ExchangeRates'] as Type);
      const rate = rates.rate('KRW').catch(String);
      await eventually('the request', () => requests.length === 1);
      requests.shift()?.writeHead(status).end(body);
      expect(await rate).toMatch('no rate');
    });
  });

  it('runs two jobs per tenant in BullMQ, and delays the others', async () => {
    const app = await start();
    const locks = app.get(LockService);
    const renderings = [1, 2].map(() => locks.acquire('video:acme', { limit: 2 }));
    await Promise.all(renderings);
    const jobs = await app
      .get<Queue>(getQueueToken('videos'))
      .addBulk(['acme', 'acme', 'other'].map((tenant) => ({ name: 'render', data: { tenant } })));
    const states = (): Promise<readonly string[]> => Promise.all(jobs.map((job) => job.getState()));
    await eventually('the other tenant is served', async () => {
      return (await states()).join() === 'delayed,delayed,completed';
    });
    await untilWaiting('video:acme', 0);
    for (const lease of renderings) await (await lease).release();
    await eventually('the delayed jobs run', async () => {
      return (await states()).every((state) => state === 'completed');
    });
  });

  it('runs a job after an outage of the lock store', async () => {
    const store = await startRedis();
    const app = await start(store);
    const queue = app.get<Queue>(getQueueToken('videos'));
    await store.kill();
    const job = await queue.add('render', { tenant: 'acme' });
    await eventually('an attempt fails', async () =>
      Boolean((await queue.getJob(`${job.id}`))?.failedReason),
    );
    expect(await job.isFailed()).toBe(false);
    await store.restart({ keepData: false });
    await eventually('the job is done', () => job.isCompleted());
    await apps.pop()?.close();
    await store.stop();
  });

  it('runs a job again that has lost its lock', async () => {
    const app = await start();
    const rendering = jest.spyOn(Job.prototype, 'updateProgress').mockImplementationOnce(async () => {
      const signal = currentLease()?.signal;
      await outsideLocks(() => app.get(LockService).forceRelease('video:acme'));
      await eventually('the job is told', () => signal?.aborted === true);
    });
    const job = await app.get<Queue>(getQueueToken('videos')).add('render', { tenant: 'acme' });
    await eventually('the job is done', () => job.isCompleted());
    expect(rendering).toHaveBeenCalledTimes(2);
  });

  async function startCatalogue(): Promise<CatalogueOfPage> {
    const app = await start();
    await app.get(DataSource).query(`DROP TABLE IF EXISTS catalogue; ${tablesOf(PAGE).join('')}`);
    const catalogue = app.get<CatalogueOfPage>(load('./catalogue')['Catalogue'] as Type);
    await catalogue.import(pricesOf(1));
    return catalogue;
  }

  it('keeps the catalogue after a broken or empty import', async () => {
    const catalogue = await startCatalogue();
    await expect(catalogue.import([...pricesOf(2), ...pricesOf(2)])).rejects.toThrow('duplicate');
    await expect(catalogue.import([])).rejects.toThrow('empty');
    const write = jest.fn();
    await catalogue.export(write);
    expect(write.mock.calls).toEqual([['apple: 1'], ['pear: 1']]);
  });

  it('exports a catalogue many times at once, but never during its import', async () => {
    const catalogue = await startCatalogue();
    const reading = gate();

    const lines: string[] = [];
    const write = async (line: string): Promise<void> => {
      lines.push(line);
      await reading.passed;
    };
    const early = Array.from({ length: 6 }, () => catalogue.export(write));
    await eventually('six exports run', () => lines.length === 6);
    const imported = catalogue.import(pricesOf(2));
    await untilWaiting('catalogue', 1);
    const late = catalogue.export(write);
    await untilWaiting('catalogue', 2);
    reading.open();
    await Promise.all([...early, imported, late]);
    expect(lines.slice(0, 12)).toEqual(['apple: 1', 'pear: 1'].flatMap((line) => early.map(() => line)));
    expect(lines.slice(12)).toEqual(['apple: 2', 'pear: 2']);
  });
});

interface RatesOfPage {
  rate(currency: string): Promise<number>;
}

interface CatalogueOfPage {
  import(prices: readonly (readonly [string, number])[]): Promise<void>;
  export(write: (line: string) => Promise<void>): Promise<void>;
}

function pricesOf(price: number): readonly (readonly [string, number])[] {
  return ['apple', 'pear'].map((article) => [article, price]);
}
