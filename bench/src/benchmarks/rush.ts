/** The second part of the benchmark `pool`: sales of one product on two servers, whose pools other queries fill. */
import { SpeedUpDistributedLockRows1798329600000 } from 'nestjs-distributed-lock/typeorm';
import type { DataSource } from 'typeorm';
import { startPostgres } from '../../../test/support/servers/postgres-server';
import type { Report, Settings } from '../benchmark';
import { median, quantile } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { Worker } from '../workers/team';
import type { RushInput, RushResult, RushWay } from './rush.worker';
import { openDataSource, STOCK_ID, StockEntity, type Stores } from './sale-shop';

const RUSH: RushInput = { sales: 20, poolWait: 2_000 };
const SERVERS = 2;
const ALL_SALES = SERVERS * RUSH.sales;
/** The default `waitTime`, and a second. */
const MAX_SALE_MS = 6_000;
const MAX_SLOWDOWN = 1.25;

export async function rush(settings: Settings): Promise<Report> {
  const redis = await settings.startRedis();
  const server = await startPostgres();
  const results = new Map<RushWay, RushResult>();
  try {
    const books = await openDataSource(server.url, { migrations: [SpeedUpDistributedLockRows1798329600000] });
    await books.runMigrations();
    await books.synchronize();
    await books.manager.insert(StockEntity, { id: STOCK_ID, quantity: 1_000_000 });
    for (const way of ['row lock', 'redisLock', 'typeormLock'] as const) {
      settings.progress(`a rush on a full pool: ${way}`);
      results.set(way, await play(way, { database: server.url, redis: redis.url }, books));
    }
    await books.destroy();
  } finally {
    await server.stop();
  }
  return report(results);
}

async function play(way: RushWay, stores: Stores, books: DataSource): Promise<RushResult> {
  const stock = async (): Promise<number> =>
    (await books.manager.findOneByOrFail(StockEntity, { id: STOCK_ID })).quantity;
  const workers = Array.from({ length: SERVERS }, () => new Worker('benchmarks/rush.worker'));
  try {
    for (const worker of workers) await worker.ask('open', { way, stores });
    const before = await stock();
    const all = await Promise.all(workers.map((worker) => worker.ask<RushResult>('rush', RUSH, 15)));
    const sales = all.flatMap((result) => result.sales);
    if (before - (await stock()) !== sales.length)
      throw new Error(`${way} is disqualified: its stock is wrong`);
    return { sales: sales.filter((took) => took <= MAX_SALE_MS), waits: all.flatMap(({ waits }) => waits) };
  } finally {
    for (const worker of workers) await worker.kill();
  }
}

function report(results: ReadonlyMap<RushWay, RushResult>): Report {
  const byHand = quantile(results.get('row lock')?.waits ?? [], 0.99);
  return {
    tables: [
      {
        title: `${ALL_SALES} sales of one product in a second, while other queries wait 2 s for the pool`,
        columns: ['', 'served in 6 s', 'sale p50, ms', "others' wait p50, ms", 'p99'],
        rows: [...results].map(([way, { sales, waits }]) => [
          way,
          String(sales.length),
          ...[median(sales), median(waits), quantile(waits, 0.99)].map((figure) => digits(figure)),
        ]),
      },
    ],
    targets: [...results]
      .filter(([way]) => way !== 'row lock')
      .map(([way, { sales, waits }]) => {
        const slowdown = quantile(waits, 0.99) / byHand;
        return {
          benchmark: 'pool',
          what: `a rush with ${way}: sales, and others' p99 against the row lock`,
          goal: `${ALL_SALES}, < ${MAX_SLOWDOWN} x`,
          measured: `${sales.length}, ${times(slowdown)}`,
          met: sales.length === ALL_SALES && slowdown < MAX_SLOWDOWN,
        };
      }),
    plots: [],
  };
}
