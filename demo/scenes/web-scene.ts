import { setTimeout as pause } from 'node:timers/promises';
import { sendBuyers } from './buyers.js';
import { startLoadBalancer } from './load-balancer.js';
import { countOutOfOrder } from './order-of-service.js';
import type { SceneEnvironment } from './scene-stores.js';
import { ShopDatabase } from './shop-database.js';
import { startShopServers } from './shop-server.js';

/** As many as the shop's migration creates. */
export const ITEMS = 100;
export const BUYERS = 300;

export interface WebSceneOptions {
  /** How many web servers stand behind the load balancer. */
  readonly servers: number;
  /** Whether waiting buyers share one run. */
  readonly batch?: boolean;
  /** The lock strategy and its address, and an empty database. */
  readonly environment: SceneEnvironment;
  readonly onProgress?: (text: string) => void;
  /** Called with the addresses of the web servers before the buyers come. */
  readonly onServers?: (urls: readonly string[]) => void;
}

export interface WebSceneResult {
  /** Items that buyers were promised, as the database has them. */
  readonly sold: number;
  readonly refused: number;
  /** Answers that were neither a yes nor a no. There should be none. */
  readonly failures: readonly string[];
  /** Items that were promised and do not exist. */
  readonly oversold: number;
  /** Items that the shop still has, by its own count. */
  readonly left: number;
  /** Milliseconds from the first order to the last answer. */
  readonly time: number;
  /** Milliseconds within which half of the buyers were answered, and 99 of 100. */
  readonly p50: number;
  readonly p99: number;
  readonly outOfOrder: number;
  /** The most database connections that were in use at once. The embedded database can't count them. */
  readonly connections: number | undefined;
}

/** Web servers behind a load balancer sell {@link ITEMS} items to {@link BUYERS} buyers at once. */
export async function runWebScene({
  servers,
  batch = false,
  environment,
  onProgress,
  onServers,
}: WebSceneOptions): Promise<WebSceneResult> {
  onProgress?.(servers === 1 ? 'starting a web server' : `starting ${servers} web servers`);
  const shops = await startShopServers(
    Array.from({ length: servers }, () => ({
      environment: { ...environment, ROLE: 'web' },
      preload: 'arrival-stamp',
    })),
  );
  const urls = shops.map(({ url }) => url);
  onServers?.(urls);
  const balancer = await startLoadBalancer(urls);
  const database = await ShopDatabase.connect(environment.POSTGRES_URL);
  try {
    const result = await sell(balancer.url, batch, database, onProgress);
    return environment.POSTGRES_KIND === 'embedded' ? { ...result, connections: undefined } : result;
  } finally {
    await balancer.stop();
    await database.close();
    await Promise.all(shops.map((shop) => shop.stop()));
  }
}

async function sell(
  shop: string,
  batch: boolean,
  database: ShopDatabase,
  onProgress: WebSceneOptions['onProgress'],
): Promise<WebSceneResult> {
  let answers = 0;
  const countAnswer = (): void => {
    answers += 1;
    if (answers % 50 === 0) onProgress?.(`${answers} of ${BUYERS} buyers answered`);
  };
  const { peak, result: purchases } = await peakDuring(
    () => database.connectionsInUse(),
    () => sendBuyers(shop, BUYERS, countAnswer, batch ? 'flash-orders' : 'orders'),
  );
  const sold = await database.itemsSold();
  const durations = purchases.map(({ duration }) => duration).sort((a, b) => a - b);
  return {
    sold,
    refused: purchases.filter(({ outcome }) => outcome === 'refused').length,
    failures: purchases.flatMap(({ failure }) => failure ?? []),
    oversold: Math.max(0, sold - ITEMS),
    left: await database.itemsLeft(),
    time: percentile(durations, 1),
    p50: percentile(durations, 0.5),
    p99: percentile(durations, 0.99),
    outOfOrder: countOutOfOrder(purchases),
    connections: peak,
  };
}

/** The nearest rank: the smallest value that at least this share of them does not exceed. */
function percentile(sorted: readonly number[], share: number): number {
  return sorted[Math.max(0, Math.ceil(share * sorted.length) - 1)] ?? NaN;
}

/** Measures again and again until the work is done. Resolves to the largest number and the result of the work. */
async function peakDuring<T>(
  measure: () => Promise<number>,
  work: () => Promise<T>,
): Promise<{ readonly peak: number; readonly result: T }> {
  let done = false;
  let peak = 0;
  const watch = async (): Promise<void> => {
    while (!done) {
      peak = Math.max(peak, await measure());
      await pause(10);
    }
  };
  const watching = watch();
  try {
    const result = await work();
    return { peak, result };
  } finally {
    done = true;
    await watching;
  }
}
