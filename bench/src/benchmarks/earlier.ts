import { tryToProvide } from '../../../test/support/servers/provide-servers';
import type { Benchmark, Report, Settings } from '../benchmark';
import { median, medianRatio } from '../measuring/statistics';
import { digits } from '../report/tables';
import { Worker } from '../workers/team';
import { DATABASES } from './lease';
import type { LoopInput, LoopResult } from './uncontended.worker';

/** Where `bench.mjs` has put the workers that load the earlier library. */
const EARLIER = '../../earlier';
/** How often both get a new process, because two processes of the same code differ. */
const RUNS = 5;
const TURN_SECONDS = 0.1;
const WARM_UP_SECONDS = 1;

const IN_REDIS = [
  { label: 'one at a time', keys: 1 },
  { label: 'changing keys', keys: 1, changesKey: true },
  { label: '64 keys', keys: 64 },
] as const;

interface Scene {
  readonly worker: string;
  /** The input of the worker's `open`. */
  readonly opening: object;
  /** Resolves to the locks per second of a turn. */
  rate(worker: Worker, seconds: number): Promise<number>;
}

/** Free locks of today's code against those of a commit. */
export function earlier(commit: string): Benchmark {
  return {
    name: 'earlier',
    subject: `free locks of redisLock() and sqlLock(), against ${commit}`,
    seconds: 120,
    run: (settings) => run(commit, settings),
  };
}

async function run(commit: string, settings: Settings): Promise<Report> {
  const rows: string[][] = [];
  const seconds = settings.seconds / (IN_REDIS.length + DATABASES.length) / RUNS;
  const compare = async (label: string, scene: Scene): Promise<void> => {
    settings.progress(label);
    const ratios: number[] = [];
    while (ratios.length < RUNS) ratios.push(await ratioOf(scene, seconds));
    rows.push([label, digits(median(ratios)), ratios.map((ratio) => digits(ratio)).join(', ')]);
  };
  const { url } = await settings.startRedis();
  for (const { label, ...mode } of IN_REDIS) {
    await compare(`redisLock(), ${label}`, {
      worker: 'benchmarks/uncontended.worker',
      opening: { name: 'redis', options: { url, ttl: 10_000, bypass: 0 } },
      rate: async (worker, length) =>
        (await worker.ask<LoopResult>('loop', { ...mode, seconds: length } satisfies LoopInput)).rate,
    });
  }
  for (const { name, kind, start } of DATABASES) {
    if (!(await tryToProvide(kind, { say: settings.progress }))) continue;
    const server = await start();
    await compare(`sqlLock(), ${name}`, {
      worker: 'benchmarks/lease.worker',
      opening: { url: server.url, way: 'sqlLock' },
      rate: (worker, length) => worker.ask('free', length),
    }).finally(() => server.stop());
  }
  const columns = ['', 'ratio', 'ratios of the runs'];
  return { tables: [{ title: `Locks a second, against ${commit}`, columns, rows }], targets: [], plots: [] };
}

/** Two new processes take turns. */
async function ratioOf({ worker: file, opening, rate }: Scene, seconds: number): Promise<number> {
  const [today, before] = [new Worker(file), new Worker(`${EARLIER}/${file}`)];
  try {
    for (const worker of [today, before]) {
      await worker.ask('open', opening);
      await rate(worker, WARM_UP_SECONDS);
    }
    const [ours, theirs]: [number[], number[]] = [[], []];
    while (ours.length < seconds / (2 * TURN_SECONDS)) {
      ours.push(await rate(today, TURN_SECONDS));
      theirs.push(await rate(before, TURN_SECONDS));
    }
    return medianRatio(ours, theirs);
  } finally {
    await Promise.all([today.kill(), before.kill()]);
  }
}
