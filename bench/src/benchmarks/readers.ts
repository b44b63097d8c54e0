import { Redis } from 'ioredis';
import type { LockStrategy, StrategyLease } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import type { Benchmark, Report, Settings } from '../benchmark';
import { median } from '../measuring/statistics';
import { digits, times } from '../report/tables';

const FEW = 100;
const MANY = 1_000;
const ROUNDS = 3;
/** Long enough that each reader renews only when the benchmark asks for it. */
const TTL = 60_000;
const ARRIVALS = ['at once', 'one by one', 'behind a writer'] as const;

export const readers: Benchmark = {
  name: 'readers',
  subject: `Redis' time per holder, with ${FEW} and with ${MANY} holders of one lock`,
  seconds: 40,
  run,
};

interface Scene {
  readonly arrival: (typeof ARRIVALS)[number];
  readonly processes: number;
  readonly option: 'shared' | 'limit';
}

const SCENES = ARRIVALS.flatMap((arrival): readonly Scene[] => [
  { arrival, processes: 1, option: 'shared' },
  { arrival, processes: 8, option: 'shared' },
  { arrival, processes: 8, option: 'limit' },
]);

/** Microseconds of Redis per holder. */
interface Cost {
  /** In the lock's scripts. It includes the time for which a busy machine interrupts them. */
  readonly scripts: number;
  /** Of the processor, the network included. */
  readonly processor: number;
}

interface Standing {
  readonly scene: Scene;
  readonly few: Cost[];
  readonly many: Cost[];
}

async function run(settings: Settings): Promise<Report> {
  const { url } = await settings.startRedis();
  const redis = new Redis(url);
  const standings = SCENES.map((scene): Standing => ({ scene, few: [], many: [] }));
  try {
    for (let round = 1; round <= ROUNDS; round += 1) {
      for (const { scene, few, many } of standings) {
        settings.progress(`round ${round} of ${ROUNDS}: ${titleOf(scene)}`);
        few.push(await measure(url, redis, scene, FEW));
        many.push(await measure(url, redis, scene, MANY));
      }
    }
  } finally {
    redis.disconnect();
  }
  return report(standings);
}

/** Plays the scene until {@link MANY} calls have had the lock. Redis takes each strategy for a process of its own. */
async function measure(url: string, redis: Redis, scene: Scene, holders: number): Promise<Cost> {
  const processes = Array.from({ length: scene.processes }, () =>
    redisLock({ url, afterRestart: 'seen' })({ strategy: 'redis', get: () => undefined as never }),
  );
  try {
    // Connects, and loads the scripts.
    await play(processes, scene, processes.length);
    const before = await spent(redis);
    for (let calls = 0; calls < MANY; calls += holders) await play(processes, scene, holders);
    const after = await spent(redis);
    return {
      scripts: (after.scripts - before.scripts) / MANY,
      processor: (after.processor - before.processor) / MANY,
    };
  } finally {
    await Promise.all(processes.map(async (strategy) => strategy.close?.()));
  }
}

/** All calls hold the lock together. Then each renews and releases it, with a command of its own. */
async function play(
  processes: readonly LockStrategy[],
  { arrival, option }: Scene,
  holders: number,
): Promise<void> {
  const acquire = (call: number, limit = option === 'shared' ? Infinity : holders): Promise<StrategyLease> =>
    processes[call % processes.length].acquire({
      key: 'read',
      waitTime: TTL,
      ttl: TTL,
      holdAtLeast: 0,
      limit,
    });
  const writer = arrival === 'behind a writer' ? await acquire(0, 1) : undefined;
  const calls: Promise<StrategyLease>[] = [];
  for (let call = 0; call < holders; call += 1) {
    calls.push(acquire(call));
    if (arrival === 'one by one') await calls[call];
  }
  if (writer !== undefined) {
    // The answer comes after those to the calls.
    await Promise.all(processes.map(async (strategy) => strategy.inspect?.('another')));
    await writer.release();
  }
  const leases = await Promise.all(calls);
  if (new Set(leases.map(({ token }) => token)).size < holders)
    throw new Error('Two holders have one token.');
  for (const lease of leases) await lease.extend(TTL);
  for (const lease of leases) await lease.release();
}

async function spent(redis: Redis): Promise<Cost> {
  const info = await redis.info('all');
  const sum = (pattern: RegExp): number =>
    [...info.matchAll(pattern)].reduce((total, [, figure]) => total + Number(figure), 0);
  return {
    scripts: sum(/^cmdstat_eval(?:sha)?:calls=\d+,usec=(\d+)/gm),
    processor: sum(/^used_cpu_(?:sys|user):([\d.]+)/gm) * 1_000_000,
  };
}

function titleOf({ arrival, processes, option }: Scene): string {
  return `${option}, ${arrival}, ${processes === 1 ? '1 process' : `${processes} processes`}`;
}

function report(standings: readonly Standing[]): Report {
  const ratios: number[] = [];
  const rows = standings.map(({ scene, few, many }) => [
    titleOf(scene),
    ...(['scripts', 'processor'] as const).flatMap((figure) => {
      const [low, high] = [few, many].map((costs) => median(costs.map((cost) => cost[figure])));
      ratios.push(high / low);
      return [digits(low), digits(high), times(high / low)];
    }),
  ]);
  const worst = Math.max(...ratios);
  return {
    tables: [
      {
        title: "Redis' microseconds per holder: acquire, one renewal, release",
        columns: ['', `scripts, ${FEW}`, `${MANY}`, 'ratio', `processor, ${FEW}`, `${MANY}`, 'ratio'],
        rows,
        note: 'From INFO commandstats and INFO cpu. With `limit`, the limit is the number of holders.',
      },
    ],
    targets: [
      {
        benchmark: 'readers',
        what: `Redis' time per holder, ${MANY} against ${FEW}, in the worst scene`,
        goal: '<= 2 x',
        measured: times(worst),
        met: worst <= 2,
      },
    ],
    plots: [],
  };
}
