import type { NodeVersion } from '../../../test/package/node-versions';
import { startPostgres } from '../../../test/support/servers/postgres-server';
import { isWanted, type Benchmark, type Report, type Settings } from '../benchmark';
import { median, medianRatio } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { GOAL_NODE, measuredNodes } from '../workers/nodes';
import { Worker } from '../workers/team';
import type { Counts, MeasureInput, OpenInput, Way } from './one-sale.worker';
import { checkBooks, openBooks, resetBooks } from './sale-books';
import { PEER, type Stores } from './sale-shop';

const BASE = 'row lock';
/** The most processor time on {@link GOAL_NODE}, in multiples of that by hand. */
const GOALS: readonly (readonly [Way, number])[] = [
  ['lockedRow', 1.15],
  ['typeormLock', 1.25],
  ['mapped row', 1.35],
  ['redisLock', 1.6],
];
/** How often each way gets a new process on {@link GOAL_NODE}. The ratios of two processes can differ by a third. */
const GOAL_RUNS = 3;
const TURN: MeasureInput = { keys: 64, salesPerKey: 8 };
const SALES_PER_TURN = TURN.keys * TURN.salesPerKey;
/** After 8,000 sales, Node 24 still spends a tenth of its time on compiling. */
const WARM_UP_ROUNDS = Math.ceil(24_000 / SALES_PER_TURN);

export const cost: Benchmark = {
  name: 'cost',
  subject: 'the processor time of a sale on 64 keys, against the row lock by hand, on PostgreSQL',
  seconds: 120,
  run,
};

interface Cost {
  /** Microseconds per sale, by round. */
  readonly micros: readonly number[];
  readonly counts: Counts;
}

type Costs = ReadonlyMap<Way, Cost>;

async function run(settings: Settings): Promise<Report> {
  const nodes = await measuredNodes();
  const runs = nodes.flatMap((node) =>
    Array<NodeVersion>(node.name === GOAL_NODE ? GOAL_RUNS : 1).fill(node),
  );
  const goals = GOALS.filter(([way]) => isWanted(settings, way));
  const ways: readonly Way[] = [
    BASE,
    ...(isWanted(settings, PEER) ? ([PEER] as const) : []),
    ...goals.map(([way]) => way),
  ];
  const redis = await settings.startRedis();
  const server = await startPostgres();
  const costs = new Map<string, Costs[]>(nodes.map(({ name }) => [name, []]));
  try {
    for (const node of runs) {
      settings.progress(node.name);
      const stores = { database: await server.createDatabase(), redis: redis.url };
      costs.get(node.name)?.push(await play(node, ways, stores, settings.seconds / runs.length));
    }
  } finally {
    await server.stop();
  }
  const runsOn = (node: string): readonly Costs[] => costs.get(node) ?? [];
  const micros = (node: string, way: Way): number =>
    median(runsOn(node).flatMap((each) => each.get(way)?.micros ?? []));
  const ratios = (node: string, way: Way): readonly number[] =>
    runsOn(node).map((each) => medianRatio(each.get(way)?.micros ?? [], each.get(BASE)?.micros ?? []));
  const ratio = (node: string, way: Way): number => median(ratios(node, way));
  const counted = (way: Way, what: keyof Counts): number =>
    median(runsOn(GOAL_NODE).map((each) => each.get(way)?.counts[what] ?? NaN));
  return {
    tables: [
      {
        title: 'Processor time per sale',
        columns: [
          '',
          ...nodes.flatMap(({ name }) => [`${name}, µs`, 'ratio']),
          `ratios of the runs on ${GOAL_NODE}`,
        ],
        rows: ways.map((way) => [
          way,
          ...nodes.flatMap(({ name }) => [digits(micros(name, way)), digits(ratio(name, way))]),
          ratios(GOAL_NODE, way)
            .map((each) => digits(each))
            .join(', '),
        ]),
      },
      {
        title: `Promises, timers and heap memory allocated per sale, on ${GOAL_NODE}`,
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
      what: `${way} on ${GOAL_NODE}`,
      goal: `<= ${goal} x`,
      measured: times(ratio(GOAL_NODE, way)),
      met: ratio(GOAL_NODE, way) <= goal,
    })),
    plots: [],
  };
}

/** Each way has a process of its own, and ten connections. */
async function play(
  node: NodeVersion,
  ways: readonly Way[],
  stores: Stores,
  seconds: number,
): Promise<Costs> {
  const books = await openBooks(stores.database, TURN.keys);
  const contestants = ways.map((way) => ({
    way,
    worker: new Worker('benchmarks/one-sale.worker', [], node.file),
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
