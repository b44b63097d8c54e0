import { createdBy, type Created } from '../../../test/support/created-by';
import { allocatedBy } from '../measuring/allocation';
import { processorTime, serve } from '../workers/worker';
import type { LockedWay } from './locked-shop';
import { lockRow, openDataSource, PEER, sellFrom, STOCK_ID, type Stores } from './sale-shop';

export type Way = 'row lock' | typeof PEER | LockedWay;

export interface OpenInput extends Stores {
  readonly way: Way;
  /** Whether each sale stops inside its lock: from `begin` until `finish`. */
  readonly stops?: boolean;
}

export interface MeasureInput {
  readonly keys: number;
  readonly salesPerKey: number;
}

export interface RateInput {
  readonly keys: number;
  readonly callers: number;
  readonly seconds: number;
}

/** Per sale. */
export interface Counts extends Created {
  readonly bytes: number;
}

let sell: (id: number, buyer: string) => Promise<unknown>;
let sold = 0;
let running: Promise<unknown>;
let tellInside: () => void;
let goOn: () => void;

function stop(): Promise<void> {
  tellInside();
  return new Promise((resolve) => (goOn = resolve));
}

/** One caller per key. Resolves to the number of sales. */
async function sellAll({ keys, salesPerKey }: MeasureInput): Promise<number> {
  const caller = async (_: unknown, index: number): Promise<void> => {
    for (let done = 0; done < salesPerKey; done += 1) await sell(index + 1, 'buyer');
  };
  await Promise.all(Array.from({ length: keys }, caller));
  return keys * salesPerKey;
}

serve({
  async open({ way, stops, ...stores }: OpenInput) {
    const pause = stops === true ? stop : undefined;
    if (way !== 'row lock') {
      // Only here, because the yardstick's process must never load either library.
      const shop =
        way === PEER
          ? await (await import('./peer-shop.js')).openPeerShop(stores, pause)
          : await (await import('./locked-shop.js')).openLockedShop(way, stores, { pause });
      sell = (id, buyer) => shop.sell(id, buyer);
      return;
    }
    const dataSource = await openDataSource(stores.database);
    sell = (id, buyer) =>
      dataSource.transaction(async (manager) => {
        const stock = await lockRow(manager, id);
        if (pause !== undefined) await pause();
        return (await sellFrom(manager, stock, [buyer]))[0];
      });
  },

  /** Resolves to the microseconds of processor time per sale. */
  async measure(input: MeasureInput): Promise<number> {
    const before = processorTime();
    const sales = await sellAll(input);
    return ((processorTime() - before) / sales) * 1_000;
  },

  /** Resolves to the sales per second of callers that share the keys evenly. */
  async rate({ keys, callers, seconds }: RateInput): Promise<number> {
    const startedAt = performance.now();
    let sales = 0;
    const caller = async (_: unknown, index: number): Promise<void> => {
      for (; performance.now() < startedAt + seconds * 1_000; sales += 1)
        await sell((index % keys) + 1, 'buyer');
    };
    await Promise.all(Array.from({ length: callers }, caller));
    sold += sales;
    return (sales / (performance.now() - startedAt)) * 1_000;
  },

  /** The sales of all calls of `rate`. */
  sold: () => Promise.resolve(sold),

  /** Sells twice, because counting allocates. The process stays slower after it. */
  async count(input: MeasureInput): Promise<Counts> {
    const sales = input.keys * input.salesPerKey;
    const bytes = await allocatedBy(() => sellAll(input));
    const { promises, timers } = await createdBy(() => sellAll(input));
    return { promises: promises / sales, timers: timers / sales, bytes: bytes / sales };
  },

  /** Resolves when the sale is inside its lock. */
  async begin() {
    const inside = new Promise<void>((resolve) => (tellInside = resolve));
    running = sell(STOCK_ID, 'buyer');
    await Promise.race([inside, running]);
  },

  async finish() {
    goOn();
    await running;
  },
});
