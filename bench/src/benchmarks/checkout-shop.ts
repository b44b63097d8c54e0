import { now } from '../measuring/clock';
import { serve } from '../workers/worker';
import type { Stores } from './sale-shop';

export const BUSY_PRODUCT = 1;
/** Number of callers that buy the busy product, and that buy a product of their own. */
export const [RUSHING, OTHERS] = [30, 4];

/** Sells one piece of a product. */
export type Checkout = (product: number) => Promise<void>;

export interface CheckoutResult {
  /** All sales, also those that ended after the counted time. */
  readonly answered: number;
  /** Sales per second. */
  readonly busy: number;
  readonly others: number;
  /** Milliseconds of each sale of another product. */
  readonly times: readonly number[];
}

/** Makes this process a server that sells in one way. */
export function serveCheckouts(open: (stores: Stores) => Promise<Checkout>): void {
  let opened: Promise<Checkout>;
  serve({
    async open(stores: Stores) {
      await (opened = open(stores));
    },
    turn: async (seconds: number) => turn(await opened, seconds),
  });
}

/** Callers that buy again as soon as they have their answer. */
async function turn(sell: Checkout, seconds: number): Promise<CheckoutResult> {
  const to = now() + seconds * 1_000;
  const times: number[] = [];
  let [answered, busy] = [0, 0];
  const caller = async (_: unknown, index: number): Promise<void> => {
    const product = index < RUSHING ? BUSY_PRODUCT : BUSY_PRODUCT + 1 + index - RUSHING;
    for (let askedAt = now(); askedAt < to; askedAt = now()) {
      await sell(product);
      answered += 1;
      if (now() > to) return;
      if (product === BUSY_PRODUCT) busy += 1;
      else times.push(now() - askedAt);
    }
  };
  for (const end of await Promise.allSettled(Array.from({ length: RUSHING + OTHERS }, caller))) {
    if (end.status === 'rejected') throw end.reason;
  }
  return { answered, busy: busy / seconds, others: times.length / seconds, times };
}
