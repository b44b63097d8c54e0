import { Client } from 'pg';
import { LOCK_COLUMNS } from '../../../libs/lock/src/sql/lock-table';
import { startPostgres } from '../../../test/support/servers/postgres-server';
import { SqlRecorder } from '../../../test/support/sql-recorder';
import type { Benchmark, Report, Settings, Target } from '../benchmark';
import { median, medianRatio, quantile } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { Worker } from '../workers/team';
import type { ClientsInput } from './clients.worker';

const CLIENTS = ['Prisma', 'Drizzle'] as const;
const WAYS = ['bare', 'injected', 'cls'] as const;
const READS = 500;
const SALES = 100;
const GOAL = 1.1;

export const clients: Benchmark = {
  name: 'clients',
  subject: 'a query without a lock and a locked sale, with the injected clients of Prisma and Drizzle',
  seconds: 180,
  run,
};

type ByWay<T> = Record<ClientsInput['way'], T>;
type SetUp = Omit<ClientsInput, 'way'>;

/** `reads` and `sales`: the microseconds of processor time in each round. */
interface Result {
  readonly client: string;
  readonly reads: ByWay<number[]>;
  readonly sales: ByWay<number[]>;
  readonly trips: ByWay<number>;
}

const ROWS: Readonly<Record<string, (result: Result) => string>> = {
  'a query on the bare client, µs': ({ reads }) => digits(median(reads.bare)),
  'time of an unlocked query with the library, relative to the bare client': ({ reads }) =>
    ratioOf(reads.injected, reads.bare),
  'a locked sale, µs': ({ sales }) => withRange(sales.injected),
  'time of a locked sale with the dedicated adapter, divided by the time with clsTransactions()': ({
    sales,
  }) => ratioOf(sales.injected, sales.cls),
  'time of a locked sale, relative to a hand-written FOR UPDATE': ({ sales }) =>
    ratioOf(sales.injected, sales.bare),
  'database round trips per sale, with the dedicated adapter': ({ trips }) => String(trips.injected),
  'database round trips per sale, with clsTransactions()': ({ trips }) => String(trips.cls),
  'database round trips per sale, with a hand-written FOR UPDATE': ({ trips }) => String(trips.bare),
};

async function run(settings: Settings): Promise<Report> {
  const [redis, postgres] = [await settings.startRedis(), await startPostgres()];
  const results: Result[] = [];
  try {
    await createTables(postgres.url);
    for (const client of CLIENTS) {
      settings.progress(client);
      const setUp = { client, url: postgres.url, redisUrl: redis.url };
      const costs = await withWorkers(setUp, (workers) => play(workers, settings.seconds / CLIENTS.length));
      results.push({ client, ...costs, trips: await countTrips(setUp) });
    }
  } finally {
    await postgres.stop();
  }
  const rows = Object.entries(ROWS).map(([title, cell]) => [title, ...results.map(cell)]);
  return {
    tables: [{ title: 'Processor time and round trips', columns: ['', ...CLIENTS], rows }],
    targets: results.flatMap(targetsOf),
    plots: [],
  };
}

function targetsOf({ client, reads, trips }: Result): readonly Target[] {
  const ratio = medianRatio(reads.injected, reads.bare);
  const benchmark = 'clients';
  return [
    {
      benchmark,
      what: `a query without a lock, against ${client} alone`,
      goal: `<= ${GOAL} x`,
      measured: times(ratio),
      met: ratio <= GOAL,
    },
    {
      benchmark,
      what: `round trips of a sale with ${client}`,
      goal: `<= ${trips.cls}, as with cls`,
      measured: String(trips.injected),
      met: trips.injected <= trips.cls,
    },
  ];
}

function ratioOf(ours: readonly number[], theirs: readonly number[]): string {
  return withRange(ours.map((value, round) => value / theirs[round]));
}

function withRange(values: readonly number[]): string {
  return `${digits(median(values))} (${digits(quantile(values, 0.1))} to ${digits(quantile(values, 0.9))})`;
}

async function createTables(url: string): Promise<void> {
  const database = new Client(url);
  await database.connect();
  await database.query(`CREATE TABLE distributed_lock (${LOCK_COLUMNS});
    CREATE TABLE "Stock" (id int PRIMARY KEY, quantity int NOT NULL); INSERT INTO "Stock" VALUES (1, 100000000)`);
  await database.end();
}

async function withWorkers<T>(setUp: SetUp, work: (workers: ByWay<Worker>) => Promise<T>): Promise<T> {
  const workers = byWay(() => new Worker('benchmarks/clients.worker'));
  try {
    for (const way of WAYS) await workers[way].ask('open', { ...setUp, way } satisfies ClientsInput);
    return await work(workers);
  } finally {
    for (const way of WAYS) await workers[way].kill();
  }
}

/** Reads and sales alternate, as in a server. The first third of the time warms the code up. */
async function play(workers: ByWay<Worker>, seconds: number): Promise<Pick<Result, 'reads' | 'sales'>> {
  const [reads, sales] = [byWay((): number[] => []), byWay((): number[] => [])];
  const startedAt = performance.now();
  const passed = (): number => (performance.now() - startedAt) / (seconds * 1_000);
  while (passed() < 1 || reads.bare.length === 0) {
    const isWarm = passed() > 1 / 3;
    for (const [operation, count, costs] of [
      ['read', READS, reads],
      ['sell', SALES, sales],
    ] as const) {
      for (const way of WAYS) {
        const cost = await workers[way].ask<number>(operation, count);
        if (isWarm) costs[way].push(cost);
      }
    }
  }
  return { reads, sales };
}

/** Each statement is a round trip. The median leaves out the first sale, and the purge of the lock table. */
async function countTrips(setUp: SetUp): Promise<ByWay<number>> {
  let sent = 0;
  const recorder = await SqlRecorder.open(setUp.url, () => (sent += 1));
  const counts = byWay((): number[] => []);
  await withWorkers({ ...setUp, url: recorder.url }, async (workers) => {
    for (const way of WAYS) {
      while (counts[way].length < 7) {
        const before = sent;
        await workers[way].ask('sellOne', undefined);
        counts[way].push(sent - before);
      }
    }
  }).finally(() => recorder.close());
  return byWay((way) => median(counts[way]));
}

function byWay<T>(make: (way: ClientsInput['way']) => T): ByWay<T> {
  return { bare: make('bare'), injected: make('injected'), cls: make('cls') };
}
