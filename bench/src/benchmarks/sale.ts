import type { DataSource } from 'typeorm';
import { startMysql } from '../../../test/support/servers/mysql-server';
import { startPostgres } from '../../../test/support/servers/postgres-server';
import { provideServer } from '../../../test/support/servers/provide-servers';
import { isWanted, type Benchmark, type Report, type Settings, type Table, type Target } from '../benchmark';
import { now } from '../measuring/clock';
import { median, medianRatio, quantile } from '../measuring/statistics';
import { bars } from '../report/plots';
import { digits, times } from '../report/tables';
import { Team } from '../workers/team';
import { sentence } from '../workers/worker';
import { checkBooks, openBooks, resetBooks } from './sale-books';
import { openNetwork, type Store } from './sale-network';
import { PEER, type SaleRun, type TurnInput, type TurnResult } from './sale-shop';

/** All with durable commits. */
export const DATABASES = [
  { name: 'PostgreSQL', start: () => startPostgres({ settings: { fsync: 'on', full_page_writes: 'on' } }) },
  {
    name: 'MySQL',
    async start() {
      await provideServer('mysql', { say: (line) => console.log(line) });
      return startMysql({
        args: ['--innodb-flush-method=fsync', '--innodb-flush-log-at-trx-commit=1', '--sync-binlog=1'],
      });
    },
  },
];

const BASE = 'row lock';
const BY_HAND = [BASE, PEER, 'redlock', 'batch by hand', 'one statement'];
const OURS = ['redisLock', 'typeormLock', 'lockedRow'];
const BATCHED = OURS.map((way) => `${way} + batch`);
const WITHOUT_TRANSACTION = ['redisLock without transaction', 'sqlLock without transaction'];
const LOCKED = [...OURS, ...WITHOUT_TRANSACTION, ...BATCHED];
const PROCESSES = 2;
/** Callers per process, and their share of the time. With many callers, a call of the slow ways takes most of a second. */
const CROWDS = [
  { callers: 1, share: 0.2 },
  { callers: 6, share: 0.2 },
  { callers: 25, share: 0.6 },
];
const BIGGEST = CROWDS.length - 1;
const ROUNDS = 3;
/** The share of the time that counts. The rest goes to the start, the warm-up, and the last calls of each turn. */
const COUNTED_SHARE = 0.55;
/** Round trips from the start of a turn until it counts. */
const RUN_UP = 30;

export const sale: Benchmark = {
  name: 'sale',
  subject: 'two servers sell one article: read the stock, save it, insert an order',
  seconds: 250,
  run,
};

/** What one turn has measured. */
interface Figures {
  readonly rate: number;
  readonly p99: number;
}

interface Standing {
  readonly database: string;
  readonly way: string;
  /** Per crowd and round. */
  readonly turns: Figures[][];
  error: string | undefined;
}

/** The processes and stores of one database. */
interface Market {
  readonly books: DataSource;
  teamOf(way: string): Team;
  readonly delay: number;
}

async function run(settings: Settings): Promise<Report> {
  const redis = await settings.startRedis();
  const ways = [...BY_HAND, ...LOCKED].filter((way) => way === BASE || isWanted(settings, way));
  const seconds = (settings.seconds * COUNTED_SHARE) / (DATABASES.length * ways.length * ROUNDS);
  const standings: Standing[] = [];
  for (const { name, start } of DATABASES) {
    const own = ways.map((way): Standing => ({
      database: name,
      way,
      turns: CROWDS.map(() => []),
      error: undefined,
    }));
    standings.push(...own);
    settings.progress(`start ${name}`);
    let server: Awaited<ReturnType<typeof start>> | undefined;
    try {
      server = await start();
      await withMarket(server, redis, settings.delay, (market) => play(own, market, seconds, settings));
    } catch (error) {
      for (const standing of own) standing.error ??= sentence(error);
    } finally {
      await server?.stop();
    }
  }
  return report(standings);
}

/** Ways by hand have processes of their own, because the library's async contexts slow down all promises of a process. */
async function withMarket(
  database: Store,
  redis: Store,
  delay: number,
  use: (market: Market) => Promise<void>,
): Promise<void> {
  const books = await openBooks(database.url);
  const network = await openNetwork(database, redis);
  const byHand = new Team('benchmarks/sale-by-hand.worker', PROCESSES);
  const ours = new Team('benchmarks/sale.worker', PROCESSES);
  const peer = new Team('benchmarks/sale-peer.worker', PROCESSES);
  const teamOf = (way: string): Team => (LOCKED.includes(way) ? ours : way === PEER ? peer : byHand);
  try {
    await Promise.all([byHand, peer, ours].map((team) => team.ask('open', network.stores)));
    await warmUp({ books, teamOf, delay: 0 });
    network.delayBy(delay);
    await use({ books, teamOf, delay });
  } finally {
    await Promise.all([byHand.end(), peer.end(), ours.end(), books.destroy()]);
    await network.close();
  }
}

/** Without the delay, so that Node sees many sales and optimizes TypeORM and the lock. */
async function warmUp(market: Market): Promise<void> {
  const caught = await turn(market, 'no lock', 6, 0.3).catch(sentence);
  if (typeof caught !== 'string' || !caught.includes('disqualified')) {
    throw new Error(
      'The check of the books lets the absence of a lock pass: nothing here would prove anything.',
    );
  }
  for (const way of [...BY_HAND, ...LOCKED]) await turn(market, way, 10, 0.7).catch(() => undefined);
}

async function play(
  standings: readonly Standing[],
  market: Market,
  seconds: number,
  settings: Settings,
): Promise<void> {
  for (let round = 0; round < ROUNDS; round += 1) {
    settings.progress(`${standings[0]?.database}: round ${round + 1} of ${ROUNDS}`);
    for (const [at, { callers, share }] of CROWDS.entries()) {
      for (const standing of standings.filter(({ error }) => error === undefined)) {
        await turn(market, standing.way, callers, seconds * share).then(
          (figures) => standing.turns[at]?.push(figures),
          (error: unknown) => (standing.error = sentence(error)),
        );
      }
    }
  }
}

/** @throws {Error} the answers, the orders and the stock disagree: the way is disqualified. */
async function turn(market: Market, way: string, callers: number, seconds: number): Promise<Figures> {
  await resetBooks(market.books);
  const from = now() + 2 * market.delay * RUN_UP;
  const input: TurnInput = { way, callers, from, to: from + seconds * 1_000 };
  const results = await market.teamOf(way).ask<TurnResult>('turn', input, seconds);
  const answered = results.reduce((sum, result) => sum + result.answered, 0);
  await checkBooks(market.books, answered);
  const waits = results.flatMap((result) => result.waits);
  const runs = results.flatMap((result) => result.runs).sort((one, other) => one.at - other.at);
  return { rate: rateOf(runs, input), p99: quantile(waits, 0.99) };
}

/** From the last run before the counted time to the first after it, because a part of a run of 25 sales can't be counted. */
function rateOf(runs: readonly SaleRun[], { from, to }: TurnInput): number {
  const after = runs.findIndex(({ at }) => at >= to);
  const [first, ...counted] = runs.slice(
    Math.max(
      0,
      runs.findLastIndex(({ at }) => at <= from),
    ),
    after < 0 ? undefined : after + 1,
  );
  const seconds = ((counted.at(-1)?.at ?? NaN) - (first?.at ?? NaN)) / 1_000;
  const sales = counted.reduce((sum, each) => sum + each.sales, 0);
  return sales / seconds;
}

function figures(standing: Standing | undefined, crowd: number, figure: keyof Figures): number[] {
  const turns = standing?.error === undefined ? standing?.turns[crowd] : undefined;
  return turns?.map((each) => each[figure]) ?? [];
}

function report(standings: readonly Standing[]): Report {
  const of = (database: string, way: string): Standing | undefined =>
    standings.find((each) => each.database === database && each.way === way);
  const ratio = (
    { database, way }: Pick<Standing, 'database' | 'way'>,
    crowd: number,
    figure: keyof Figures = 'rate',
    base = BASE,
  ): number =>
    medianRatio(figures(of(database, way), crowd, figure), figures(of(database, base), crowd, figure));
  const judge = (what: string, figure: 'rate' | 'p99', goal: number, measured: number): Target => ({
    benchmark: 'sale',
    what,
    goal: `${figure === 'rate' ? '>=' : '<='} ${goal} x`,
    measured: times(measured),
    met: Number.isNaN(measured) ? undefined : figure === 'rate' ? measured >= goal : measured <= goal,
  });
  const target = (way: string, figure: 'rate' | 'p99', goal: number, base = BASE): Target => {
    const what = `${way}${figure === 'p99' ? ', p99' : ''}${base === BASE ? '' : ` against ${base}`}`;
    return judge(what, figure, goal, ratio({ database: 'PostgreSQL', way }, BIGGEST, figure, base));
  };
  const gain = (database: string, way: string): number => ratio({ database, way }, BIGGEST);
  const tableOf = (database: string): Table => ({
    title: `${database}: speed relative to a hand-written row lock, as the number of callers per server grows`,
    columns: ['', ...CROWDS.map(({ callers }) => String(callers)), 'sales/s', 'p99 ms'],
    rows: standings
      .filter((standing) => standing.database === database)
      .map((standing) => [
        standing.way,
        ...(standing.error === undefined
          ? [
              ...CROWDS.map((_, crowd) => digits(ratio(standing, crowd))),
              ...(['rate', 'p99'] as const).map((figure) =>
                digits(median(figures(standing, BIGGEST, figure))),
              ),
            ]
          : [standing.error]),
      ]),
  });
  const ran = standings.filter(({ error }) => error === undefined);
  return {
    tables: DATABASES.map(({ name }) => tableOf(name)),
    targets: [
      target('redisLock + batch', 'rate', 12),
      target('typeormLock + batch', 'rate', 16),
      target('lockedRow + batch', 'rate', 20),
      ...BATCHED.map((way) => target(way, 'p99', 0.15)),
      ...DATABASES.map(({ name }) => judge(`lockedRow on ${name}`, 'rate', 0.95, gain(name, 'lockedRow'))),
      ...BATCHED.map((way) =>
        judge(
          `${way} on MySQL, against PostgreSQL`,
          'rate',
          0.9,
          gain('MySQL', way) / gain('PostgreSQL', way),
        ),
      ),
      target('redisLock', 'rate', 1.15, 'redlock'),
      target('redisLock', 'p99', 0.33, 'redlock'),
    ],
    plots: [
      {
        file: 'sale.svg',
        specification: bars({
          title: 'Sales a second against the row lock by hand (1.0), 2 servers x 25 callers',
          value: 'times the row lock',
          rows: ran.map((standing) => ({
            name: standing.way,
            panel: standing.database,
            value: ratio(standing, BIGGEST),
            ours: !BY_HAND.includes(standing.way),
          })),
        }),
      },
    ],
  };
}
