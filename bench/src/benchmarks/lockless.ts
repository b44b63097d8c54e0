import { startPostgres } from '../../../test/support/servers/postgres-server';
import type { Benchmark, Report, Settings } from '../benchmark';
import { median, medianRatio } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { Worker } from '../workers/team';
import type { LocklessInput } from './lockless.worker';

const TRANSACTIONS = 500;
const WARM_UP_ROUNDS = 30;
const GOAL = 1.1;

export const lockless: Benchmark = {
  name: 'lockless',
  subject: 'an empty dataSource.transaction() without a lock, with and without LockModule, on PostgreSQL',
  seconds: 30,
  run,
};

/** Each contestant has a process of its own, because the library patches TypeORM's classes. */
async function run({ seconds, progress }: Settings): Promise<Report> {
  const server = await startPostgres();
  const contestants = [false, true].map((hasLibrary) => ({
    input: { url: server.url, hasLibrary } satisfies LocklessInput,
    worker: new Worker('benchmarks/lockless.worker'),
    costs: [] as number[],
  }));
  try {
    for (const { worker, input } of contestants) await worker.ask('open', input);
    for (let round = 0; round < WARM_UP_ROUNDS; round += 1)
      for (const { worker } of contestants) await worker.ask('measure', TRANSACTIONS);
    progress(`rounds of ${digits(TRANSACTIONS)} transactions each`);
    const until = performance.now() + seconds * 1_000;
    do {
      for (const { worker, costs } of contestants)
        costs.push(await worker.ask<number>('measure', TRANSACTIONS));
    } while (performance.now() < until);
  } finally {
    for (const { worker } of contestants) await worker.kill();
    await server.stop();
  }
  const [bare = [], beside = []] = contestants.map(({ costs }) => costs);
  const ratio = medianRatio(beside, bare);
  // Before Node 24, any AsyncLocalStorage slows down all promises of the process.
  const hasGoal = Number.parseInt(process.versions.node) >= 24;
  return {
    tables: [
      {
        title: `An empty transaction on Node ${Number.parseInt(process.versions.node)}: microseconds of processor time`,
        columns: ['TypeORM alone', 'with LockModule', 'ratio'],
        rows: [[digits(median(bare)), digits(median(beside)), digits(ratio)]],
      },
    ],
    targets: [
      {
        benchmark: 'lockless',
        what: 'an empty transaction, against TypeORM alone',
        goal: `<= ${GOAL} x on Node 24`,
        measured: times(ratio),
        met: hasGoal ? ratio <= GOAL : undefined,
      },
    ],
    plots: [],
  };
}
