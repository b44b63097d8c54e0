import type { DataSource } from 'typeorm';
import { startPostgres } from '../../../test/support/servers/postgres-server';
import { isWanted, type Benchmark, type Report, type Settings, type Table } from '../benchmark';
import { median, medianRatio } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { Team } from '../workers/team';
import { sentence } from '../workers/worker';
import { ARTICLES, type CartResult, type CartTurn } from './cart-shop';
import { checkBooks, openBooks, resetBooks } from './sale-books';
import { openNetwork } from './sale-network';

const BY_HAND = ['row locks', 'redlock'];
const OURS = ['redisLock', 'takeAhead', 'cart key', 'mapped rows'];
const PROCESSES = 2;
const ROUNDS = 5;
const SCENES = [
  { name: '5 free', size: 5, callers: 1, overlaps: false },
  { name: '30 free', size: 30, callers: 1, overlaps: false },
  { name: '5 overlapping', size: 5, callers: 3, overlaps: true },
  { name: '30 overlapping', size: 30, callers: 3, overlaps: true },
] as const;
const [, THIRTY_FREE, , THIRTY_OVERLAPPING] = SCENES;
/** The shares of the time that go to the counted turns, and to the warm-up. */
const COUNTED_SHARE = 0.65;
const WARM_UP_SHARE = 0.2;
const GOAL = 3;
/** The share of the rate by hand that a key per cart should reach. */
const CART_KEY_GOAL = 0.65;

export const cart: Benchmark = {
  name: 'cart',
  subject: 'two servers sell carts of 5 and 30 articles, with one key per article or per cart',
  seconds: 180,
  run,
};

type Scene = Pick<CartTurn, 'size' | 'callers' | 'overlaps'>;

/** What one turn has measured. */
interface Figures {
  readonly way: string;
  readonly scene: Scene;
  readonly rate: number;
  /** Milliseconds of processor time per cart. */
  readonly cost: number;
}

/** Ways by hand have processes of their own, because the library's async contexts slow down all promises of a process. */
interface Market {
  readonly books: DataSource;
  readonly byHand: Team;
  readonly ours: Team;
}

async function run(settings: Settings): Promise<Report> {
  const ways = [...BY_HAND, ...OURS].filter((way) => isWanted(settings, way));
  const redis = await settings.startRedis();
  const database = await startPostgres({ settings: { fsync: 'on', full_page_writes: 'on' } });
  const network = await openNetwork(database, redis);
  const byHand = new Team('benchmarks/cart-by-hand.worker', PROCESSES);
  const ours = new Team('benchmarks/cart.worker', PROCESSES);
  let books: DataSource | undefined;
  try {
    books = await openBooks(database.url, ARTICLES);
    const market = { books, byHand, ours };
    await Promise.all([byHand, ours].map((team) => team.ask('open', network.stores)));
    await warmUp(market, ways, (settings.seconds * WARM_UP_SHARE) / ways.length);
    network.delayBy(settings.delay);
    const seconds = (settings.seconds * COUNTED_SHARE) / (ROUNDS * SCENES.length * ways.length);
    const turns: Figures[] = [];
    for (let round = 0; round < ROUNDS; round += 1) {
      settings.progress(`round ${round + 1} of ${ROUNDS}`);
      for (const scene of SCENES)
        for (const way of ways) turns.push(await turn(market, way, scene, round, seconds));
    }
    return report(ways, turns);
  } finally {
    await Promise.all([byHand.end(), ours.end(), books?.destroy()]);
    await network.close();
    await database.stop();
  }
}

/** Without the delay, so that Node sees many carts and optimizes TypeORM and the lock. */
async function warmUp(market: Market, ways: readonly string[], seconds: number): Promise<void> {
  // One article per cart, because without a lock the UPDATE of several could deadlock.
  const scene = { size: 1, callers: 10, overlaps: true };
  const caught = await turn(market, 'no lock', scene, 0, 2).catch(sentence);
  if (typeof caught !== 'string' || !caught.includes('disqualified')) {
    throw new Error(`The check of the books has not caught the absence of a lock: ${JSON.stringify(caught)}`);
  }
  for (const way of ways)
    for (const each of [THIRTY_OVERLAPPING, THIRTY_FREE]) await turn(market, way, each, 0, seconds / 2);
}

/** @throws {Error} the answers, the orders and the stock disagree. */
async function turn(
  market: Market,
  way: string,
  scene: Scene,
  round: number,
  seconds: number,
): Promise<Figures> {
  const { books, byHand, ours } = market;
  await resetBooks(books);
  await books.query('VACUUM ANALYZE stock');
  const inputOf = (process: number): CartTurn => ({ ...scene, way, process, round, seconds });
  const results = await (OURS.includes(way) ? ours : byHand).ask<CartResult>('turn', inputOf, seconds);
  const sum = (figure: keyof CartResult): number => results.reduce((all, each) => all + each[figure], 0);
  await checkBooks(books, sum('carts'), scene.size);
  const elapsed = Math.max(...results.map((each) => each.elapsed));
  return { way, scene, rate: (sum('carts') / elapsed) * 1_000, cost: sum('processor') / sum('carts') };
}

function report(ways: readonly string[], turns: readonly Figures[]): Report {
  const of = (way: string, scene: Scene, figure: 'rate' | 'cost' = 'rate'): number[] =>
    turns.filter((each) => each.way === way && each.scene === scene).map((each) => each[figure]);
  const ratio = (way: string, base: string, scene: Scene): number =>
    medianRatio(of(way, scene), of(base, scene));
  const names = SCENES.map(({ name }) => name);
  const rates: Table = {
    title: 'Carts per second, by the number of their products',
    columns: ['', ...names, 'processor ms, 30 free'],
    rows: ways.map((way) => [
      way,
      ...SCENES.map((scene) => digits(median(of(way, scene)))),
      digits(median(of(way, THIRTY_FREE, 'cost'))),
    ]),
  };
  const ratios: Table = {
    title: 'Relative speed',
    columns: ['', ...names],
    rows: [
      ['takeAhead', 'redisLock'],
      ['redisLock', 'redlock'],
      ['takeAhead', 'redlock'],
      ['takeAhead', 'row locks'],
      ['cart key', 'row locks'],
      ['mapped rows', 'row locks'],
    ].map(([way, base]) => [
      `${way} against ${base}`,
      ...SCENES.map((scene) => digits(ratio(way, base, scene))),
    ]),
  };
  const gain = ratio('takeAhead', 'redisLock', THIRTY_FREE);
  const share = ratio('cart key', 'row locks', THIRTY_FREE);
  return {
    tables: [rates, ratios],
    targets: [
      {
        benchmark: 'cart',
        what: '30 free keys, takeAhead against redisLock without it',
        goal: `>= ${GOAL} x`,
        measured: times(gain),
        met: Number.isNaN(gain) ? undefined : gain >= GOAL,
      },
      {
        benchmark: 'cart',
        what: '30 free rows, a key per cart against row locks by hand',
        goal: `>= ${CART_KEY_GOAL} x`,
        measured: times(share),
        met: Number.isNaN(share) ? undefined : share >= CART_KEY_GOAL,
      },
    ],
    plots: [],
  };
}
