import { startPostgres } from '../../../test/support/servers/postgres-server';
import { isWanted, type Benchmark, type Report, type Settings } from '../benchmark';
import { median, medianRatio } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { Worker } from '../workers/team';
import type { Counts, MeasureInput, OpenInput, Way } from './one-sale.worker';
import { checkBooks, openBooks, resetBooks } from './sale-books';
import { PEER, type Stores } from './sale-shop';

const BASE = 'row lock';
/** The most processor time, in multiples of that by hand. */
const GOALS: readonly (readonly [Way, number])[] = [
  ['lockedRow', 1.15],
  ['typeormLock', 1.25],
  ['mapped row', 1.35],
  ['redisLock', 1.6],
];
/** How often each way gets a new process. The ratios of two processes can differ by a third. */
const RUNS = 3;
const TURN: MeasureInput = { keys: 64, salesPerKey: 8 };
const SALES_PER_TURN = TURN.keys * TURN.salesPerKey;
/** After 8,000 sales, Node still spends a tenth of its time on compiling. */
const WARM_UP_ROUNDS = Math.ceil(24_000 / SALES_PER_TURN);

export const cost: Benchmark = {
  name: 'cost',
  subject: 'the processor time of a sale on 64 keys, against the row lock by hand, on PostgreSQL',
  seconds: 90,
  run,
};

interface Cost {
  /** Microseconds per sale, by round. */
  readonly micros: readonly number[];
  readonly counts: Counts;
}

type Costs = ReadonlyMap<Way, Cost>;

async function run(settings: Settings): Promise<Report> {
  const goals = GOALS.filter(([way]) => isWanted(settings, way));
  const ways: readonly Way[] = [
    BASE,
    ...(isWanted(settings, PEER) ? ([PEER] as const) : []),
    ...goals.map(([way]) => way),
  ];
  const redis = await settings.startRedis();
  const server = await startPostgres();
  const runs: Costs[] = [];
  try {
    while (runs.length < RUNS) {
      settings.progress(`run ${runs.length + 1} of ${RUNS}`);
      const stores = { database: await server.createDatabase(), redis: redis.url };
      runs.push(await play(ways, stores, settings.seconds / RUNS));
    }
  } finally {
    await server.stop();
  }
  const micros = (way: Way): number => median(runs.flatMap((each) => each.get(way)?.micros ?? []));
  const ratios = (way: Way): readonly number[] =>
    runs.map((each) => medianRatio(each.get(way)?.micros ?? [], each.get(BASE)?.micros ?? []));
  const ratio = (way: Way): number => median(ratios(way));
  const counted = (way: Way, what: keyof Counts): number =>
    median(runs.map((each) => each.get(way)?.counts[what] ?? NaN));
  return {
    tables: [
      {
        title: 'Processor time per sale',
        columns: ['', 'µs', 'ratio', 'ratios of the runs'],
        rows: ways.map((way) => [
          way,
          digits(micros(way)),
          digits(ratio(way)),
          ratios(way)
            .map((each) => digits(each))
            .join(', '),
        ]),
      },
      {
        title: 'Promises, timers and heap memory allocated per sale',
        columns: ['', 'promises', 'timers', 'allocated KB'],
        rows: ways.map((way) => [
          way,
          counted(way, 'promises').toFixed(0),
          counted(way, 'timers').toFixed(1),
          (counted(way, 'bytes') / 1_000).toFixed(0),
        ]),
      },
    ],
    targets: goals.map(([way, goal]) => ({
      benchmark: 'cost',
      what: way,
      goal: `<= ${goal} x`,
      measured: times(ratio(way)),
      met: ratio(way) <= goal,
    })),
    plots: [],
  };
}

/** Each way has a process of its own, and ten connections. */
async function play(ways: readonly Way[], stores: Stores, seconds: number): Promise<Costs> {
  const books = await openBooks(stores.database, TURN.keys);
  const contestants = ways.map((way) => ({
    way,
    worker: new Worker('benchmarks/one-sale.worker'),
    costs: [] as number[],
  }));
  const round = async (): Promise<void> => {
    await resetBooks(books);
    for (const { worker, costs } of contestants) costs.push(await worker.ask<number>('measure', TURN));
    await checkBooks(books, SALES_PER_TURN * ways.length);
  };
  try {
    for (const { worker, way } of contestants)
      await worker.ask('open', { ...stores, way } satisfies OpenInput);
    for (let done = 0; done < WARM_UP_ROUNDS; done += 1) await round();
    const until = performance.now() + seconds * 1_000;
    do await round();
    while (performance.now() < until);
    const results = new Map<Way, Cost>();
    for (const { way, worker, costs } of contestants)
      results.set(way, {
        micros: costs.slice(WARM_UP_ROUNDS),
        counts: await worker.ask<Counts>('count', TURN),
      });
    return results;
  } finally {
    await Promise.all([books.destroy(), ...contestants.map(({ worker }) => worker.kill())]);
  }
}
