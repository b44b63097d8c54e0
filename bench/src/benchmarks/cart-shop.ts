import { In, type EntityManager, type FindOneOptions } from 'typeorm';
import { now } from '../measuring/clock';
import { processorTime, serve } from '../workers/worker';
import { OrderEntity, StockEntity, type Stores } from './sale-shop';

export const ARTICLES = 2_000;

/** Sells one piece of each article. */
export type SellCart = (ids: readonly number[]) => Promise<void>;

export interface CartTurn {
  readonly way: string;
  readonly size: number;
  readonly callers: number;
  /** Whether callers choose among the same articles. Otherwise each has its own. */
  readonly overlaps: boolean;
  /** The position of the process. */
  readonly process: number;
  /** All ways of a round get the same carts. */
  readonly round: number;
  readonly seconds: number;
}

export interface CartResult {
  readonly carts: number;
  /** Milliseconds until the last cart has ended, and of processor time. */
  readonly elapsed: number;
  readonly processor: number;
}

/** The cart of all ways. It writes the quantities that it has read, so it loses sales without a lock. */
export async function sellCart(
  manager: EntityManager,
  ids: readonly number[],
  lock?: FindOneOptions['lock'],
): Promise<void> {
  const stocks = await manager.find(StockEntity, { where: { id: In(ids) }, order: { id: 'ASC' }, lock });
  const cases = stocks.map(({ id, quantity }) => `WHEN ${id} THEN ${quantity - 1}`).join(' ');
  await manager.query(`UPDATE stock SET quantity = CASE id ${cases} END WHERE id IN (${ids.join()})`);
  await manager.insert(OrderEntity, { buyer: String(process.pid) });
}

/** Sells one article of a checkout. */
export async function sellArticle(
  manager: EntityManager,
  id: number,
  lock?: FindOneOptions['lock'],
): Promise<void> {
  const { quantity } = await manager.findOneOrFail(StockEntity, { where: { id }, lock });
  await manager.update(StockEntity, id, { quantity: quantity - 1 });
}

/** The checkout of all ways: it sells one article after another, in a fixed order, and inserts the order. */
export async function checkOut(
  manager: EntityManager,
  ids: readonly number[],
  sell: (id: number) => Promise<void>,
): Promise<void> {
  for (const id of ids.toSorted((one, other) => one - other)) await sell(id);
  await manager.insert(OrderEntity, { buyer: String(process.pid) });
}

/** Makes this process a server that sells carts in the given ways. */
export function serveCarts(open: (stores: Stores) => Promise<Readonly<Record<string, SellCart>>>): void {
  let ways: Readonly<Record<string, SellCart>> = {};
  serve({
    async open(stores: Stores) {
      ways = await open(stores);
    },
    turn(input: CartTurn) {
      const sell = ways[input.way];
      return sell === undefined ? Promise.reject(new Error(`no way "${input.way}"`)) : turn(sell, input);
    },
  });
}

/** Callers that buy again as soon as they have their answer. */
async function turn(sell: SellCart, input: CartTurn): Promise<CartResult> {
  const [startedAt, processorBefore] = [now(), processorTime()];
  let carts = 0;
  const caller = async (_: unknown, index: number): Promise<void> => {
    const nextCart = cartsOf(input, input.process * input.callers + index);
    for (; now() < startedAt + input.seconds * 1_000; carts += 1) await sell(nextCart());
  };
  for (const end of await Promise.allSettled(Array.from({ length: input.callers }, caller))) {
    if (end.status === 'rejected') throw end.reason;
  }
  return { carts, elapsed: now() - startedAt, processor: processorTime() - processorBefore };
}

/** In overlapping carts, the chance of an article falls with its rank. A prime spreads the popular ones over the order of keys. */
function cartsOf({ size, overlaps, round }: CartTurn, caller: number): () => readonly number[] {
  let seed = 1 + round * 100 + caller;
  const random = (): number => (seed = (Math.imul(seed, 1_664_525) + 1_013_904_223) >>> 0) / 2 ** 32;
  return () => {
    if (!overlaps) return Array.from({ length: size }, (_, index) => 1 + caller * size + index);
    const ids = new Set<number>();
    while (ids.size < size) ids.add(1 + ((Math.floor(ARTICLES ** random()) * 1_237) % ARTICLES));
    return [...ids];
  };
}
