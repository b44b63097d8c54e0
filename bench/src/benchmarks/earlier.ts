import { startPostgres } from '../../../test/support/servers/postgres-server';
import { tryToProvide } from '../../../test/support/servers/provide-servers';
import type { RedisServer } from '../../../test/support/servers/redis-server';
import { isWanted, type Benchmark, type Report, type Settings, type Target } from '../benchmark';
import { median, medianRatio } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { Worker } from '../workers/team';
import { DATABASES } from './lease';
import type { LockedWay } from './locked-shop';
import type { OpenInput, RateInput } from './one-sale.worker';
import { checkBooks, openBooks } from './sale-books';
import { openNetwork } from './sale-network';
import type { LoopInput, LoopResult } from './uncontended.worker';

/** Where `bench.mjs` has put the workers that load the earlier library. */
const EARLIER = '../../earlier/bench/src';
/** How often both get a new process, because two processes of the same code differ. */
const RUNS = 5;
const TURN_SECONDS = 0.1;
const WARM_UP_SECONDS = 1;

const IN_REDIS = [
  { label: 'one at a time', keys: 1 },
  { label: 'changing keys', keys: 1, changesKey: true },
  { label: '64 keys', keys: 64 },
] as const;

/** By their names for `--strategies`, where `redisLock` chooses the free locks. */
const SALES = [
  { name: 'typeormLock', way: 'typeormLock' },
  { name: 'lockedRow', way: 'lockedRow' },
  { name: 'redisLock+transaction', way: 'redisLock' },
] as const;
const ARTICLES = 64;
/** Calls wait for the key, or for a connection. */
const CROWDS = [
  { label: 'one key', keys: 1, callers: 8, goal: 0.95 },
  { label: `${ARTICLES} keys`, keys: ARTICLES, callers: ARTICLES, goal: 0.8 },
] as const;
/** The milliseconds of network, each way, for which the goals hold. */
const GOAL_DELAY = 1;
/** A sale runs far more code than a free lock. */
const SALE_WARM_UP_SECONDS = 3;
/** Long enough that most sales of a turn find a full queue. */
const SALE_TURN_SECONDS = 0.25;

/** One row of the table. */
interface Load {
  readonly label: string;
  /** The lowest ratio that meets the target. */
  readonly goal?: number;
  /** Resolves to the locks per second of a turn. */
  rate(worker: Worker, seconds: number): Promise<number>;
}

/** Loads that share their processes. */
interface Scene {
  readonly worker: string;
  /** The input of the worker's `open`. */
  readonly opening: object;
  readonly loads: readonly Load[];
  readonly warmUpSeconds?: number;
  readonly turnSeconds?: number;
  /** The warm-up runs without the network's delay, so that Node sees enough calls to optimize them. */
  readonly switchDelay?: (isOn: boolean) => void;
  /** Rejects if the turns of these workers have stored a wrong result. */
  readonly check?: (workers: readonly Worker[]) => Promise<void>;
}

/** Free locks and sales of today's code against those of a commit. */
export function earlier(commit: string): Benchmark {
  return {
    name: 'earlier',
    subject: `free locks of redisLock() and sqlLock(), and sales on PostgreSQL, against ${commit}`,
    seconds: 360,
    run: (settings) => run(commit, settings),
  };
}

async function run(commit: string, settings: Settings): Promise<Report> {
  const rows: string[][] = [];
  const targets: Target[] = [];
  const inRedis = isWanted(settings, 'redisLock') ? IN_REDIS : [];
  const databases = isWanted(settings, 'sqlLock') ? DATABASES : [];
  const sales = SALES.filter(({ name }) => isWanted(settings, name)).flatMap((sale) =>
    [settings.delay, 0].map((delay) => ({ ...sale, delay })),
  );
  const seconds =
    settings.seconds / (inRedis.length + databases.length + sales.length * CROWDS.length) / RUNS;
  const compare = async (scene: Scene): Promise<void> => {
    settings.progress(scene.loads.map(({ label }) => label).join('; '));
    const runs: number[][] = [];
    while (runs.length < RUNS) runs.push(await ratiosOf(scene, seconds));
    for (const [at, { label, goal }] of scene.loads.entries()) {
      const ratios = runs.map((each) => each[at] ?? NaN);
      const ratio = median(ratios);
      rows.push([label, digits(ratio), ratios.map(digits).join(', ')]);
      if (goal === undefined) continue;
      targets.push({
        benchmark: 'earlier',
        what: label,
        goal: `>= ${goal} x`,
        measured: times(ratio),
        met: ratio >= goal,
      });
    }
  };
  const redis = await settings.startRedis();
  for (const { label, ...mode } of inRedis) {
    const rate: Load['rate'] = async (worker, length) =>
      (await worker.ask<LoopResult>('loop', { ...mode, seconds: length } satisfies LoopInput)).rate;
    await compare({
      worker: 'benchmarks/uncontended.worker',
      opening: { name: 'redis', options: { url: redis.url, ttl: 10_000, bypass: 0 } },
      loads: [{ label: `redisLock, ${label}`, rate }],
    });
  }
  for (const { name, kind, start } of databases) {
    if (!(await tryToProvide(kind, { say: settings.progress }))) continue;
    const server = await start();
    await compare({
      worker: 'benchmarks/lease.worker',
      opening: { url: server.url, way: 'sqlLock' },
      loads: [{ label: `sqlLock, ${name}`, rate: (worker, length) => worker.ask('free', length) }],
    }).finally(() => server.stop());
  }
  for (const sale of sales) await withSale(sale, redis, compare);
  const columns = ['', 'ratio', 'ratios of the runs'];
  return { tables: [{ title: `Locks a second, against ${commit}`, columns, rows }], targets, plots: [] };
}

/** Sets up a sale on a new PostgreSQL. With a delay of 0, no proxy stands before the stores. */
async function withSale(
  { name, way, delay }: { readonly name: string; readonly way: LockedWay; readonly delay: number },
  redis: RedisServer,
  use: (scene: Scene) => Promise<void>,
): Promise<void> {
  const server = await startPostgres();
  const books = await openBooks(server.url, ARTICLES);
  const network = delay === 0 ? undefined : await openNetwork(server, redis);
  const stores = network?.stores ?? { database: server.url, redis: redis.url };
  let sold = 0;
  try {
    await use({
      worker: 'benchmarks/one-sale.worker',
      opening: { way, ...stores } satisfies OpenInput,
      loads: CROWDS.map(({ label, goal, ...crowd }) => ({
        label: `${name}, sales of ${label}, ${delay === 0 ? 'loopback' : `${delay} ms network`}`,
        goal: delay === GOAL_DELAY ? goal : undefined,
        rate: (worker, seconds) => worker.ask('rate', { ...crowd, seconds } satisfies RateInput),
      })),
      warmUpSeconds: SALE_WARM_UP_SECONDS,
      turnSeconds: SALE_TURN_SECONDS,
      switchDelay: (isOn) => network?.delayBy(isOn ? delay : 0),
      async check(workers) {
        for (const worker of workers) sold += await worker.ask<number>('sold', {});
        await checkBooks(books, sold);
      },
    });
  } finally {
    await Promise.all([books.destroy(), network?.close()]).finally(() => server.stop());
  }
}

/** Two new processes take turns, for `seconds` per load. Resolves to the ratio of each load. */
async function ratiosOf(scene: Scene, seconds: number): Promise<number[]> {
  const { loads, warmUpSeconds = WARM_UP_SECONDS, turnSeconds = TURN_SECONDS } = scene;
  const [today, before] = [new Worker(scene.worker), new Worker(`${EARLIER}/${scene.worker}`)];
  try {
    scene.switchDelay?.(false);
    for (const worker of [today, before]) {
      await worker.ask('open', scene.opening);
      for (const { rate } of loads) await rate(worker, warmUpSeconds / loads.length);
    }
    scene.switchDelay?.(true);
    const ratios: number[] = [];
    for (const { rate } of loads) {
      const [ours, theirs]: [number[], number[]] = [[], []];
      while (ours.length < seconds / (2 * turnSeconds)) {
        ours.push(await rate(today, turnSeconds));
        theirs.push(await rate(before, turnSeconds));
      }
      ratios.push(medianRatio(ours, theirs));
    }
    await scene.check?.([today, before]);
    return ratios;
  } finally {
    await Promise.all([today.kill(), before.kill()]);
  }
}
