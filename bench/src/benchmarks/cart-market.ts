/** Lets two servers sell carts in several ways, which take turns, and checks the books after each turn. */
import type { DataSource } from 'typeorm';
import type { Settings } from '../benchmark';
import { Team } from '../workers/team';
import { sentence } from '../workers/worker';
import { ARTICLES, type CartResult, type CartTurn } from './cart-shop';
import type { DATABASES } from './sale';
import { checkBooks, openBooks, resetBooks } from './sale-books';
import { openNetwork } from './sale-network';

const PROCESSES = 2;
const ROUNDS = 5;
/** The shares of the time that go to the counted turns, and to the warm-up. */
const COUNTED_SHARE = 0.65;
const WARM_UP_SHARE = 0.2;

export type Scene = Pick<CartTurn, 'size' | 'callers' | 'overlaps'>;

export interface Plan {
  /** The workers are `NAME.worker` and `NAME-by-hand.worker`. */
  readonly name: string;
  readonly ways: readonly string[];
  /** The ways that use the library. */
  readonly ours: readonly string[];
  readonly scenes: readonly Scene[];
  readonly warmUps: readonly Scene[];
}

/** What one turn has measured. */
export interface Figures {
  readonly way: string;
  readonly scene: Scene;
  readonly rate: number;
  /** Milliseconds of processor time per cart. */
  readonly cost: number;
}

/** Ways by hand have processes of their own, because the library's async contexts slow down all promises of a process. */
interface Market {
  readonly books: DataSource;
  teamOf(way: string): Team;
}

export async function sellCarts(
  { start }: (typeof DATABASES)[number],
  plan: Plan,
  settings: Settings,
): Promise<readonly Figures[]> {
  const { ways, scenes } = plan;
  const redis = await settings.startRedis();
  const database = await start();
  const network = await openNetwork(database, redis);
  const byHand = new Team(`benchmarks/${plan.name}-by-hand.worker`, PROCESSES);
  const ours = new Team(`benchmarks/${plan.name}.worker`, PROCESSES);
  let books: DataSource | undefined;
  try {
    books = await openBooks(database.url, ARTICLES);
    const market = { books, teamOf: (way: string): Team => (plan.ours.includes(way) ? ours : byHand) };
    await Promise.all([byHand, ours].map((team) => team.ask('open', network.stores)));
    await warmUp(market, plan, (settings.seconds * WARM_UP_SHARE) / ways.length);
    network.delayBy(settings.delay);
    const seconds = (settings.seconds * COUNTED_SHARE) / (ROUNDS * scenes.length * ways.length);
    const turns: Figures[] = [];
    for (let round = 0; round < ROUNDS; round += 1) {
      settings.progress(`round ${round + 1} of ${ROUNDS}`);
      for (const scene of scenes)
        for (const way of ways) turns.push(await turn(market, way, scene, round, seconds));
    }
    return turns;
  } finally {
    await Promise.all([byHand.end(), ours.end(), books?.destroy()]);
    await network.close();
    await database.stop();
  }
}

/** Without the delay, so that Node sees many carts and optimizes TypeORM and the lock. */
async function warmUp(market: Market, { ways, warmUps }: Plan, seconds: number): Promise<void> {
  // One article per cart, because without a lock the UPDATE of several could deadlock.
  const scene = { size: 1, callers: 10, overlaps: true };
  const caught = await turn(market, 'no lock', scene, 0, 2).catch(sentence);
  if (typeof caught !== 'string' || !caught.includes('disqualified')) {
    throw new Error(`The check of the books has not caught the absence of a lock: ${JSON.stringify(caught)}`);
  }
  for (const way of ways)
    for (const each of warmUps) await turn(market, way, each, 0, seconds / warmUps.length);
}

/** @throws {Error} the answers, the orders and the stock disagree. */
async function turn(
  market: Market,
  way: string,
  scene: Scene,
  round: number,
  seconds: number,
): Promise<Figures> {
  const { books } = market;
  await resetBooks(books);
  if (books.options.type === 'postgres') await books.query('VACUUM ANALYZE stock');
  const inputOf = (process: number): CartTurn => ({ ...scene, way, process, round, seconds });
  const results = await market.teamOf(way).ask<CartResult>('turn', inputOf, seconds);
  const sum = (figure: keyof CartResult): number => results.reduce((all, each) => all + each[figure], 0);
  await checkBooks(books, sum('carts'), scene.size);
  const elapsed = Math.max(...results.map((each) => each.elapsed));
  return { way, scene, rate: (sum('carts') / elapsed) * 1_000, cost: sum('processor') / sum('carts') };
}
