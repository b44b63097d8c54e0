import { isWanted, type Benchmark, type Report, type Settings, type Table, type Target } from '../benchmark';
import { median, medianRatio } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { Worker } from '../workers/team';
import { BUSY_PRODUCT, OTHERS, type CheckoutResult } from './checkout-shop';
import { DATABASES } from './sale';
import { checkBooks, openBooks, resetBooks } from './sale-books';
import { openNetwork, type Store } from './sale-network';
import { PEER } from './sale-shop';

const BASE = 'row lock';
const OURS = 'typeormLock';
/** Each way has a process of its own, because two of them patch TypeORM. */
const WORKERS = {
  [BASE]: 'checkout-by-hand',
  [PEER]: 'checkout-peer',
  redlock: 'checkout-redlock',
  [OURS]: 'checkout',
};
const ROUNDS = 5;
/** The shares of the time that go to the counted turns, and to the warm-up. The rest goes to the last calls of each turn. */
const COUNTED_SHARE = 0.55;
const WARM_UP_SHARE = 0.15;
/** Against the row lock. */
const GOALS = [
  { figure: 'others', what: 'other products', goal: 6 },
  { figure: 'busy', what: 'the busy product', goal: 0.6 },
] as const;

export const checkout: Benchmark = {
  name: 'checkout',
  subject: 'a rush on one product, while a few callers buy others from the same server',
  seconds: 150,
  run,
};

/** The turns of each way. */
type Turns = ReadonlyMap<string, readonly CheckoutResult[]>;

async function run(settings: Settings): Promise<Report> {
  const redis = await settings.startRedis();
  const tables: Table[] = [];
  const targets: Target[] = [];
  for (const { name, start } of DATABASES) {
    settings.progress(`start ${name}`);
    const server = await start();
    const turns = await play(server, redis, settings).finally(() => server.stop());
    tables.push(tableOf(name, turns));
    if (turns.has(OURS)) targets.push(...targetsOf(name, turns));
  }
  return { tables, targets, plots: [] };
}

async function play(database: Store, redis: Store, settings: Settings): Promise<Turns> {
  const books = await openBooks(database.url, BUSY_PRODUCT + OTHERS);
  const network = await openNetwork(database, redis);
  const ways = Object.entries(WORKERS)
    .filter(([way]) => way === BASE || isWanted(settings, way))
    .map(([way, file]) => ({
      way,
      worker: new Worker(`benchmarks/${file}.worker`),
      turns: [] as CheckoutResult[],
    }));
  const secondsPerWay = settings.seconds / (DATABASES.length * ways.length);
  const turn = async (worker: Worker, seconds: number): Promise<CheckoutResult> => {
    await resetBooks(books);
    const result = await worker.ask<CheckoutResult>('turn', seconds, seconds);
    await checkBooks(books, result.answered);
    return result;
  };
  try {
    // Without the delay, so that Node sees many sales and optimizes TypeORM and the lock.
    for (const { worker } of ways) {
      await worker.ask('open', network.stores);
      await turn(worker, secondsPerWay * WARM_UP_SHARE);
    }
    network.delayBy(settings.delay);
    for (let round = 0; round < ROUNDS; round += 1) {
      settings.progress(`round ${round + 1} of ${ROUNDS}`);
      for (const { worker, turns } of ways)
        turns.push(await turn(worker, (secondsPerWay * COUNTED_SHARE) / ROUNDS));
    }
    return new Map(ways.map(({ way, turns }) => [way, turns]));
  } finally {
    await Promise.all([...ways.map(({ worker }) => worker.kill()), books.destroy()]);
    await network.close();
  }
}

function ratesOf(turns: Turns, way: string, figure: 'busy' | 'others'): number[] {
  return (turns.get(way) ?? []).map((turn) => turn[figure]);
}

function ratioOf(turns: Turns, way: string, figure: 'busy' | 'others'): number {
  return medianRatio(ratesOf(turns, way, figure), ratesOf(turns, BASE, figure));
}

function tableOf(database: string, turns: Turns): Table {
  return {
    title: `${database}: sales per second, and their ratio to a hand-written row lock`,
    columns: ['', ...GOALS.flatMap(({ what }) => [what, 'ratio']), 'p50 ms of other products'],
    rows: [...turns].map(([way, results]) => [
      way,
      ...GOALS.flatMap(({ figure }) => [
        median(ratesOf(turns, way, figure)),
        ratioOf(turns, way, figure),
      ]).map(digits),
      digits(median(results.flatMap((result) => result.times))),
    ]),
  };
}

function targetsOf(database: string, turns: Turns): Target[] {
  return GOALS.map(({ figure, what, goal }) => {
    const ratio = ratioOf(turns, OURS, figure);
    return {
      benchmark: 'checkout',
      what: `${what} on ${database}, against the row lock`,
      goal: `>= ${goal} x`,
      measured: times(ratio),
      met: ratio >= goal,
    };
  });
}
