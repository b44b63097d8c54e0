import { startPostgres } from '../../../test/support/servers/postgres-server';
import type { Benchmark, Report, Settings } from '../benchmark';
import { median, medianRatio } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { Worker } from '../workers/team';
import type { CallCost, EntitiesInput } from './entities.worker';

const SIZES = [10, 2_000, 10_000];
const GOAL = 4;

export const entities: Benchmark = {
  name: 'entities',
  subject: "a locked call against MikroORM's transactional(), in a request that has loaded rows",
  seconds: 60,
  run,
};

async function run(settings: Settings): Promise<Report> {
  const [redis, postgres] = [await settings.startRedis(), await startPostgres()];
  const workers = [0, 1].map(() => new Worker('benchmarks/entities.worker'));
  const results: { size: number; plain: number; locked: number; time: number; processor: number }[] = [];
  try {
    for (const [index, redisUrl] of [undefined, redis.url].entries())
      await workers[index].ask('open', {
        url: postgres.url,
        redisUrl,
        rows: Math.max(...SIZES),
      } satisfies EntitiesInput);
    for (const size of SIZES) {
      settings.progress(`${size} loaded rows`);
      const rounds = await play(workers, size, settings.seconds / SIZES.length);
      const of = (index: number, figure: keyof CallCost): number[] =>
        rounds.map((round) => round[index][figure]);
      const ratio = (figure: keyof CallCost): number => medianRatio(of(1, figure), of(0, figure));
      results.push({
        size,
        plain: median(of(0, 'time')),
        locked: median(of(1, 'time')),
        time: ratio('time'),
        processor: ratio('processor'),
      });
    }
  } finally {
    for (const worker of workers) await worker.kill();
    await postgres.stop();
  }
  return {
    tables: [
      {
        title: 'A sale with MikroORM 7',
        columns: ['loaded rows', 'transactional(), ms', 'locked, ms', 'ratio', 'ratio of processor time'],
        rows: results.map(({ size, plain, locked, time, processor }) => [
          size.toLocaleString('en'),
          ...[plain, locked, time, processor].map((each) => digits(each)),
        ]),
      },
    ],
    targets: results.map(({ size, processor }) => ({
      benchmark: 'entities',
      what: `processor time with ${size.toLocaleString('en')} loaded rows`,
      goal: `<= ${GOAL} x`,
      measured: times(processor),
      met: processor <= GOAL,
    })),
    plots: [],
  };
}

/** Resolves to the rounds, with a cost per worker. The first third of them warms the code up. */
async function play(workers: readonly Worker[], size: number, seconds: number): Promise<CallCost[][]> {
  const rounds: CallCost[][] = [];
  const until = performance.now() + seconds * 1_000;
  do {
    const round: CallCost[] = [];
    for (const worker of workers) round.push(await worker.ask<CallCost>('measure', size));
    rounds.push(round);
  } while (performance.now() < until);
  return rounds.slice(Math.floor(rounds.length / 3));
}
