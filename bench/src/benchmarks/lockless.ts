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
  seconds: 60,
  run,
};

/** The microseconds per transaction, and the median ratio of the rounds. */
interface Costs {
  readonly bare: number;
  readonly beside: number;
  readonly ratio: number;
}

async function run({ seconds, progress }: Settings): Promise<Report> {
  const server = await startPostgres();
  progress(`rounds of ${digits(TRANSACTIONS)} transactions each`);
  const { bare, beside, ratio } = await play(server.url, seconds).finally(() => server.stop());
  return {
    tables: [
      {
        title: 'An empty transaction: microseconds of processor time',
        columns: ['', 'TypeORM alone', 'with LockModule', 'ratio'],
        rows: [['PostgreSQL', digits(bare), digits(beside), digits(ratio)]],
      },
    ],
    targets: [
      {
        benchmark: 'lockless',
        what: 'an empty transaction, against TypeORM alone',
        goal: `<= ${GOAL} x`,
        measured: times(ratio),
        met: ratio <= GOAL,
      },
    ],
    plots: [],
  };
}

/** Each contestant has a process of its own, because the library patches TypeORM's classes. */
async function play(url: string, seconds: number): Promise<Costs> {
  const contestants = [false, true].map((hasLibrary) => ({
    input: { url, hasLibrary } satisfies LocklessInput,
    worker: new Worker('benchmarks/lockless.worker'),
    costs: [] as number[],
  }));
  try {
    for (const { worker, input } of contestants) await worker.ask('open', input);
    for (let round = 0; round < WARM_UP_ROUNDS; round += 1)
      for (const { worker } of contestants) await worker.ask('measure', TRANSACTIONS);
    const until = performance.now() + seconds * 1_000;
    do {
      for (const { worker, costs } of contestants)
        costs.push(await worker.ask<number>('measure', TRANSACTIONS));
    } while (performance.now() < until);
  } finally {
    for (const { worker } of contestants) await worker.kill();
  }
  const [bare = [], beside = []] = contestants.map(({ costs }) => costs);
  return { bare: median(bare), beside: median(beside), ratio: medianRatio(beside, bare) };
}
