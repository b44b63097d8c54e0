import { type ClientRequest, type IncomingMessage, request } from 'node:http';
import { json } from 'node:stream/consumers';

/** The answer to one buyer. */
export interface Purchase {
  readonly outcome: 'sold' | 'refused' | 'failed';
  /** From the order to the answer, in milliseconds. */
  readonly duration: number;
  /** If it was sold: the number of the order. It rises in the order of service. */
  readonly order?: number;
  /** Which server it was, and when the order had arrived there, in milliseconds of a clock that all servers share. */
  readonly arrival?: { readonly server: string; readonly time: number };
  /** If it failed: the reason. */
  readonly failure?: string;
}

/** A server's listen queue may be as short as 128, as on macOS, and a connection that doesn't fit is dropped. */
const MAX_CONNECTING = 32;

/** Sends one buyer's order, and resolves to the answer. */
type Order = () => Promise<IncomingMessage>;

/** Lets this many buyers order at once, each on a connection of its own, and each one item. They connect first, a few at a time. */
export async function sendBuyers(
  shop: string,
  count: number,
  answered: (purchase: Purchase) => void,
  route: 'orders' | 'flash-orders' = 'orders',
): Promise<readonly Purchase[]> {
  const orders: Order[] = [];
  while (orders.length < count) {
    const length = Math.min(MAX_CONNECTING, count - orders.length);
    orders.push(...(await Promise.all(Array.from({ length }, () => connect(`${shop}/stock/1/${route}`)))));
  }
  const buyer = async (order: Order): Promise<Purchase> => {
    const purchase = await buy(order);
    answered(purchase);
    return purchase;
  };
  return Promise.all(orders.map(buyer));
}

/**
 * Sends the headers of an order, and holds back its body. The server's `100 Continue` shows that the connection has left the listen
 * queue. A failure is reported by the order.
 */
function connect(url: string): Promise<Order> {
  const body = JSON.stringify({ quantity: 1 });
  const headers = {
    'content-type': 'application/json',
    'content-length': body.length,
    expect: '100-continue',
  };
  return new Promise((connected) => {
    let post: ClientRequest | undefined;
    const ready = (): void =>
      connected(() => {
        post?.end(body);
        return answer;
      });
    const answer = new Promise<IncomingMessage>((resolve, reject) => {
      post = request(url, { method: 'POST', agent: false, headers }, resolve);
      post.on('error', reject).once('continue', ready);
    });
    answer.then(ready, ready);
  });
}

async function buy(order: Order): Promise<Purchase> {
  const start = performance.now();
  try {
    const response = await order();
    const body = (await json(response).catch((error: unknown) => {
      throw error instanceof SyntaxError ? new Error(`the answer ${response.statusCode} is no JSON`) : error;
    })) as { readonly id?: number; readonly error?: string };
    const duration = performance.now() - start;
    const arrival = arrivalOf(response);
    if (response.statusCode === 201) return { outcome: 'sold', duration, order: body.id, arrival };
    if (body.error === 'Sold Out') return { outcome: 'refused', duration, arrival };
    return { outcome: 'failed', duration, failure: `${response.statusCode} ${JSON.stringify(body)}` };
  } catch (error) {
    return { outcome: 'failed', duration: performance.now() - start, failure: String(error) };
  }
}

function arrivalOf({ headers }: IncomingMessage): Purchase['arrival'] {
  const { 'x-server': server, 'x-arrived-at': nanoseconds } = headers;
  if (typeof server !== 'string' || typeof nanoseconds !== 'string') return undefined;
  return { server, time: Number(BigInt(nanoseconds)) / 1e6 };
}
