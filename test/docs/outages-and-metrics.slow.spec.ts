import { Logger, type Type } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { metrics } from '@opentelemetry/api';
import { PrometheusExporter } from '@opentelemetry/exporter-prometheus';
import type { MeterProvider } from '@opentelemetry/sdk-metrics';
import { LockModule, LockService, outsideLocks, type LockModuleOptions } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { freePort } from '../../demo/databases/free-port';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { metadataOf } from './additions';
import { blocksOf, loaderOf } from './page';

let redis: RedisServer;
let app: TestingModule;

beforeEach(async () => {
  Logger.overrideLogger(false);
  redis = await startRedis();
});
afterEach(async () => {
  await app.close();
  await redis.stop();
});

async function start(providers: Type[], { instrumentation }: LockModuleOptions = {}) {
  const locks = LockModule.forRoot({ strategy: redisLock({ url: redis.url }), instrumentation });
  app = await (await Test.createTestingModule({ imports: [locks], providers }).compile()).init();
  return app.get(LockService);
}

const providersOf = (page: string) => metadataOf(page, loaderOf(page)).providers;

it('runs only the harmless method while Redis is down', async () => {
  const [Previews] = providersOf('docs/stores/redis-lock.md') as Type<{
    render(id: number): Promise<string>;
  }>[];
  await redis.kill();
  const locks = await start([Previews]);
  const work = jest.fn();
  await expect(locks.run('stock:1', work, { waitTime: 100 })).rejects.toMatchObject({
    code: 'LOCK_UNAVAILABLE',
  });
  expect(work).not.toHaveBeenCalled();
  expect(await app.get(Previews).render(7)).toBe('preview of 7');
  await redis.restart({ keepData: false });
  expect(await locks.run('stock:1', () => 'sold', { waitTime: '1m' })).toBe('sold');
});

it('serves the metrics that the page names to Prometheus', async () => {
  const PAGE = 'docs/guides/observability.md';
  const queries = blocksOf(PAGE, 'text').join('');
  const port = await freePort();
  class OnFreePort extends PrometheusExporter {
    constructor(options: object) {
      // Without a host, newer exporters listen only on localhost.
      expect(options).toEqual({ host: '0.0.0.0', port: 9464 });
      super({ host: '127.0.0.1', port });
    }
  }
  const instead = { '@opentelemetry/exporter-prometheus': { PrometheusExporter: OnFreePort } };
  const page = loaderOf(PAGE, instead)('./prometheus') as LockModuleOptions & { meters: MeterProvider };
  try {
    const locks = await start([], page);
    const second = () => locks.run('stock:1', () => 'sold', { waitTime: 0, whenBusy: 'skip' });
    await locks.run('stock:1', () => outsideLocks(second), { waitTime: '1m' });
    const scrape = async () => (await fetch(`http://127.0.0.1:${port}/metrics`)).text();
    await eventually('the exporter listens', () => scrape().then(Boolean, () => false));
    const text = await scrape();
    const [gauge] = /\w+(?=\) >)/.exec(queries) ?? [];
    expect(await locks.run('stock:1', scrape)).toMatch(
      new RegExp(`^${gauge}\\{lock_resource="stock".*\\} \\d`, 'm'),
    );
    const [queried] = /\w+(?=\[5m\])/.exec(queries) ?? [];
    expect(text).toMatch(/^lock_requests_total\{lock_resource="stock".*lock_outcome="busy".*\} 1$/m);
    expect(text).toMatch(/^lock_hold_duration_count\{.*lock_outcome="ok".*\} 1$/m);
    expect(text).toMatch(new RegExp(`^${queried}\\{lock_resource="stock".*le="0.0005"`, 'm'));
  } finally {
    await page.meters.shutdown();
    metrics.disable();
  }
});
