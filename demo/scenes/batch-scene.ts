import { setTimeout as pause } from 'node:timers/promises';
import { createLocks, type JobRecord } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import type { SceneEnvironment } from './scene-stores.js';
import { ShopDatabase } from './shop-database.js';
import { startShopServers } from './shop-server.js';

/** How often the shop settles, in milliseconds. */
const TICK = 5_000;

export interface BatchSceneOptions {
  /** How many ticks to watch. */
  readonly ticks: number;
  /** The lock strategy and its address, and an empty database. */
  readonly environment: SceneEnvironment;
  readonly onProgress?: (text: string) => void;
  /** Gets the addresses of the servers when they are up. */
  readonly onServers?: (urls: readonly string[]) => void;
}

export interface BatchSceneResult {
  /** How often the job ran for each of the ticks: once is right. */
  readonly runsPerTick: readonly number[];
  /** What the store remembers after both servers have stopped. Only two of the strategies keep that. */
  readonly record?: JobRecord;
}

/** Two batch servers have the same scheduled job, and the clock of the second is two seconds late. */
export async function runBatchScene(options: BatchSceneOptions): Promise<BatchSceneResult> {
  const runsPerTick = await countRuns(options);
  return { runsPerTick, record: await readRecord(options.environment) };
}

/** This process has no job. It asks the store, as a monitor would. */
async function readRecord({
  LOCK_STRATEGY,
  REDIS_URL,
  POSTGRES_URL,
}: SceneEnvironment): Promise<JobRecord | undefined> {
  if (LOCK_STRATEGY !== 'redis' && LOCK_STRATEGY !== 'sql') return undefined;
  const strategy =
    LOCK_STRATEGY === 'redis'
      ? redisLock({ url: REDIS_URL, afterRestart: 'seen' })
      : sqlLock({ url: POSTGRES_URL });
  await using locks = await createLocks({ strategy });
  return (await locks.jobs()).find(({ key }) => key === 'settle');
}

async function countRuns({
  ticks,
  environment,
  onProgress,
  onServers,
}: BatchSceneOptions): Promise<readonly number[]> {
  onProgress?.('starting 2 batch servers');
  const batch: SceneEnvironment = { ...environment, ROLE: 'batch' };
  const servers = await startShopServers([
    { environment: batch },
    { environment: batch, preload: 'late-clock' },
  ]);
  onServers?.(servers.map(({ url }) => url));
  const database = await ShopDatabase.connect(environment.POSTGRES_URL);
  try {
    const first = nextTick();
    for (let tick = first; tick < first + ticks; tick += 1) {
      onProgress?.(`waiting for tick ${tick - first + 1} of ${ticks}`);
      await untilBothHadTheirTurn(tick);
    }
    const runs = (await database.settlements()).map(tickOf);
    return Array.from({ length: ticks }, (_, index) => runs.filter((tick) => tick === first + index).length);
  } finally {
    await database.close();
    await Promise.all(servers.map((server) => server.stop()));
  }
}

/** Ticks are counted since 1970. The scene starts with the next tick, because both servers see its beginning. */
function nextTick(): number {
  return Math.ceil(Date.now() / TICK);
}

/** The tick that a run belongs to. A late clock starts it late, and no timer is exact. */
function tickOf(startedAt: number): number {
  return Math.floor((startedAt + TICK / 10) / TICK);
}

/** The second server ticks two seconds late, and gets two more to do it. */
async function untilBothHadTheirTurn(tick: number): Promise<void> {
  await pause(Math.max(0, tick * TICK + 4_000 - Date.now()));
}
