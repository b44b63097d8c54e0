import { setTimeout as sleep } from 'node:timers/promises';
import type { DataSource } from 'typeorm';
import { serve } from '../workers/worker';
import { lockRow, openDataSource, POOL_SIZE, sellFrom, STOCK_ID, type Stores } from './sale-shop';

export type RushWay = 'row lock' | 'redisLock' | 'typeormLock';

export interface RushInput {
  /** They arrive within a second. */
  readonly sales: number;
  /** Milliseconds for which other queries wait for the pool. */
  readonly poolWait: number;
}

/** In milliseconds. */
export interface RushResult {
  /** How long each sale took that has succeeded. */
  readonly sales: readonly number[];
  /** How long each other query waited for its connection, from the first sale on. */
  readonly waits: readonly number[];
}

const QUERY_MS = 100;
const DEFAULT_WAIT_TIME = 5_000;

let dataSource: DataSource;
let sell: () => Promise<unknown>;

serve({ open, rush });

async function open({ way, stores }: { readonly way: RushWay; readonly stores: Stores }): Promise<void> {
  if (way === 'row lock') {
    dataSource = await openDataSource(stores.database);
    sell = () =>
      dataSource.transaction(async (manager) => sellFrom(manager, await lockRow(manager), ['buyer']));
  } else {
    // The process of the row lock never loads the library.
    const { openLockedShop } = await import('./locked-shop.js');
    const shop = await openLockedShop(way, stores, { waitTime: DEFAULT_WAIT_TIME });
    dataSource = shop.dataSource;
    sell = () => shop.sell(STOCK_ID, 'buyer');
  }
  for (let warmUp = 0; warmUp < 50; warmUp += 1) await sell();
}

async function rush({ sales: count, poolWait }: RushInput): Promise<RushResult> {
  const sales: number[] = [];
  const waits: number[] = [];
  let isOver = false;
  const keepAsking = async (index: number): Promise<void> => {
    while (!isOver) {
      const [runner, askedAt] = [dataSource.createQueryRunner(), performance.now()];
      await runner.connect();
      waits.push(performance.now() - askedAt);
      await sleep(QUERY_MS * (0.5 + (index % 11) / 10));
      await runner.release();
    }
  };
  const buy = async (index: number): Promise<void> => {
    await sleep((index * 1_000) / count);
    const askedAt = performance.now();
    await sell();
    sales.push(performance.now() - askedAt);
  };
  const others = Array.from({ length: POOL_SIZE * (1 + poolWait / QUERY_MS) }, (_, index) =>
    keepAsking(index),
  );
  await sleep(poolWait);
  waits.length = 0;
  await Promise.allSettled(Array.from({ length: count }, (_, index) => buy(index)));
  isOver = true;
  await Promise.all(others);
  return { sales, waits };
}
