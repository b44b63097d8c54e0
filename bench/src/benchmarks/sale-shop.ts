import { DataSource, EntitySchema, type DataSourceOptions, type EntityManager } from 'typeorm';
import { now } from '../measuring/clock';
import { serve } from '../workers/worker';

export interface Stock {
  id: number;
  quantity: number;
}

export const StockEntity = new EntitySchema<Stock>({
  name: 'Stock',
  tableName: 'stock',
  columns: { id: { type: 'int', primary: true }, quantity: { type: 'int' } },
});

export const OrderEntity = new EntitySchema<{ id: number; buyer: string }>({
  name: 'Order',
  tableName: 'stock_order',
  columns: { id: { type: 'int', primary: true, generated: true }, buyer: { type: 'varchar', length: 64 } },
});

export const STOCK_ID = 1;
export const BATCH = 100;
export const POOL_SIZE = 10;
/** The way of a team that wants a decorator, and has no lock library. */
export const PEER = 'typeorm-transactional';

/** The addresses of both stores, behind the network. */
export interface Stores {
  readonly database: string;
  readonly redis: string;
}

/** Sells one piece. Resolves to the buyer that the sale is for. */
export type Sell = (buyer: string) => Promise<string | undefined>;

export interface TurnInput {
  readonly way: string;
  readonly callers: number;
  /** Sales count between these times, of the machine's monotonic clock. */
  readonly from: number;
  readonly to: number;
}

/** One run of the sale's code. */
export interface SaleRun {
  readonly at: number;
  readonly sales: number;
}

export interface TurnResult {
  /** All sales, also those before and after the counted time. */
  readonly answered: number;
  readonly runs: readonly SaleRun[];
  /** Milliseconds of each call that lasted into the counted time. */
  readonly waits: readonly number[];
}

/** Undefined before the first turn. */
let runs: SaleRun[] | undefined;

export function noteRun(sales: number): void {
  runs?.push({ at: now(), sales });
}

export function openDataSource(
  url: string,
  {
    migrations = [],
    pipeline = false,
  }: { readonly migrations?: DataSourceOptions['migrations']; readonly pipeline?: boolean } = {},
): Promise<DataSource> {
  const isPostgres = url.startsWith('postgres');
  return new DataSource({
    type: isPostgres ? 'postgres' : 'mysql',
    url,
    entities: [StockEntity, OrderEntity],
    migrations,
    poolSize: POOL_SIZE,
    // Connections stay open while other ways have their turns.
    extra: isPostgres ? { idleTimeoutMillis: 0, pipeline } : {},
  }).initialize();
}

/** The yardstick's way to read the stock. */
export function lockRow(manager: EntityManager, id = STOCK_ID): Promise<Stock> {
  return manager.findOneOrFail(StockEntity, { where: { id }, lock: { mode: 'pessimistic_write' } });
}

/** The sale of all ways, once the stock is read and locked. A buyer who gets nothing has no result. */
export async function sellFrom(
  manager: EntityManager,
  stock: Stock,
  buyers: readonly string[],
): Promise<(string | undefined)[]> {
  const lucky = buyers.slice(0, stock.quantity);
  stock.quantity -= lucky.length;
  await manager.save(StockEntity, stock);
  await manager.insert(
    OrderEntity,
    lucky.map((buyer) => ({ buyer })),
  );
  noteRun(lucky.length);
  return buyers.map((_, index) => lucky[index]);
}

/** Makes this process a server that sells in the given ways. */
export function serveSales(open: (stores: Stores) => Promise<Readonly<Record<string, Sell>>>): void {
  let ways: Readonly<Record<string, Sell>> = {};
  serve({
    async open(stores: Stores) {
      ways = await open(stores);
    },
    turn(input: TurnInput) {
      const sell = ways[input.way];
      return sell === undefined ? Promise.reject(new Error(`no way "${input.way}"`)) : turn(sell, input);
    },
  });
}

/** Callers that buy again as soon as they have their answer. */
async function turn(sell: Sell, { callers, from, to }: TurnInput): Promise<TurnResult> {
  const waits: number[] = [];
  let [asked, answered] = [0, 0];
  runs = [];
  const caller = async (): Promise<void> => {
    while (now() < to) {
      const buyer = `${process.pid}:${(asked += 1)}`;
      const askedAt = now();
      if ((await sell(buyer)) !== buyer) throw new Error('disqualified: a buyer got the answer of another');
      answered += 1;
      if (now() >= from) waits.push(now() - askedAt);
    }
  };
  for (const end of await Promise.allSettled(Array.from({ length: callers }, caller))) {
    if (end.status === 'rejected') throw end.reason;
  }
  return { answered, waits, runs };
}
