import { startPostgres } from '../../../test/support/servers/postgres-server';
import { tryToProvide } from '../../../test/support/servers/provide-servers';
import { isWanted, type Benchmark, type Report, type Settings } from '../benchmark';
import { median, medianRatio } from '../measuring/statistics';
import { digits } from '../report/tables';
import { Worker } from '../workers/team';
import { DATABASES } from './lease';
import type { OpenInput, RateInput } from './one-sale.worker';
import { checkBooks, openBooks } from './sale-books';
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

/** Calls wait for the key or for a connection, so each commit shares its message with the next call. */
const SALES = (['typeormLock', 'lockedRow'] as const).flatMap((way) => [
  { way, label: 'one key', keys: 1, callers: 8 },
  { way, label: '64 keys', keys: 64, callers: 64 },
]);
/** A sale runs far more code than a free lock. */
const SALE_WARM_UP_SECONDS = 3;

interface Scene {
  readonly worker: string;
  /** The input of the worker's `open`. */
  readonly opening: object;
  /** Resolves to the locks per second of a turn. */
  rate(worker: Worker, seconds: number): Promise<number>;
  readonly warmUpSeconds?: number;
  /** Rejects if the turns of these workers have stored a wrong result. */
  readonly check?: (workers: readonly Worker[]) => Promise<void>;
}

/** Free locks and sales of today's code against those of a commit. */
export function earlier(commit: string): Benchmark {
  return {
    name: 'earlier',
    subject: `free locks of redisLock() and sqlLock(), and sales of typeormLock(), against ${commit}`,
    seconds: 300,
    run: (settings) => run(commit, settings),
  };
}

async function run(commit: string, settings: Settings): Promise<Report> {
  const rows: string[][] = [];
  const inRedis = isWanted(settings, 'redisLock') ? IN_REDIS : [];
  const databases = isWanted(settings, 'sqlLock') ? DATABASES : [];
  const sales = SALES.filter(({ way }) => isWanted(settings, way));
  const seconds = settings.seconds / (inRedis.length + databases.length + sales.length) / RUNS;
  const compare = async (label: string, scene: Scene): Promise<void> => {
    settings.progress(label);
    const ratios: number[] = [];
    while (ratios.length < RUNS) ratios.push(await ratioOf(scene, seconds));
    rows.push([label, digits(median(ratios)), ratios.map((ratio) => digits(ratio)).join(', ')]);
  };
  const { url } = await settings.startRedis();
  for (const { label, ...mode } of inRedis) {
    await compare(`redisLock(), ${label}`, {
      worker: 'benchmarks/uncontended.worker',
      opening: { name: 'redis', options: { url, ttl: 10_000, bypass: 0 } },
      rate: async (worker, length) =>
        (await worker.ask<LoopResult>('loop', { ...mode, seconds: length } satisfies LoopInput)).rate,
    });
  }
  for (const { name, kind, start } of databases) {
    if (!(await tryToProvide(kind, { say: settings.progress }))) continue;
    const server = await start();
    await compare(`sqlLock(), ${name}`, {
      worker: 'benchmarks/lease.worker',
      opening: { url: server.url, way: 'sqlLock' },
      rate: (worker, length) => worker.ask('free', length),
    }).finally(() => server.stop());
  }
  for (const { way, label, ...crowd } of sales) {
    const server = await startPostgres();
    const books = await openBooks(server.url, crowd.keys);
    let sold = 0;
    await compare(`${way}(), sales on PostgreSQL, ${label}`, {
      worker: 'benchmarks/one-sale.worker',
      opening: { way, database: server.url, redis: url } satisfies OpenInput,
      warmUpSeconds: SALE_WARM_UP_SECONDS,
      rate: (worker, length) => worker.ask('rate', { ...crowd, seconds: length } satisfies RateInput),
      async check(workers) {
        for (const worker of workers) sold += await worker.ask<number>('sold', {});
        await checkBooks(books, sold);
      },
    }).finally(() => books.destroy().finally(() => server.stop()));
  }
  const columns = ['', 'ratio', 'ratios of the runs'];
  return { tables: [{ title: `Locks a second, against ${commit}`, columns, rows }], targets: [], plots: [] };
}

/** Two new processes take turns. */
async function ratioOf(
  { worker: file, opening, rate, check, warmUpSeconds = WARM_UP_SECONDS }: Scene,
  seconds: number,
): Promise<number> {
  const [today, before] = [new Worker(file), new Worker(`${EARLIER}/${file}`)];
  try {
    for (const worker of [today, before]) {
      await worker.ask('open', opening);
      await rate(worker, warmUpSeconds);
    }
    const [ours, theirs]: [number[], number[]] = [[], []];
    while (ours.length < seconds / (2 * TURN_SECONDS)) {
      ours.push(await rate(today, TURN_SECONDS));
      theirs.push(await rate(before, TURN_SECONDS));
    }
    await check?.([today, before]);
    return medianRatio(ours, theirs);
  } finally {
    await Promise.all([today.kill(), before.kill()]);
  }
}
