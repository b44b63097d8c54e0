/** A call with `takeAhead` whose instrumentation throws while a request is still under way. No lease expires in a test. */
import { randomUUID } from 'node:crypto';
import { createLocks, type LockInstrumentation, type LockRequest, type Locks } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { prefetchingStrategies } from '../../libs/lock/src/contracts/internal/prefetching-strategy';
import { eventually } from '../support/eventually';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';

const CART = [1, 2, 3, 4, 5, 6].map((id) => `stock:${id}`);
const GONE = new Error('gone');
const nothing = (): void => undefined;

let server: SharedServer;
let locks: Locks;

beforeAll(async () => (server = await sharedRedis()));
afterEach(() => locks.close());
afterAll(() => server.stop());

/** `onRequest` sees each request to Redis, and can delay its answer, as a silent node of a Cluster does. */
async function start(
  wait: LockInstrumentation['wait'],
  onRequest: (key: string) => Promise<void> | void,
): Promise<void> {
  const factory = redisLock({ url: server.url, prefix: `${randomUUID()}:`, takeAhead: true });
  const strategy: typeof factory = (nest) => {
    const redis = factory(nest);
    const acquire = redis.acquire.bind(redis);
    redis.acquire = async (request: LockRequest) =>
      (await Promise.all([acquire(request), onRequest(request.key)]))[0];
    // A strategy with a replaced `acquire` would take no keys ahead.
    prefetchingStrategies.set(redis, redis.acquire);
    return redis;
  };
  locks = await createLocks({
    strategy,
    defaults: { ttl: 600_000, waitTime: 600_000 },
    instrumentation: { wait, hold: (_, work) => work() },
    shutdownTimeout: 100,
  });
  await locks.run('warm', nothing);
}

const areHeld = (keys: readonly string[], isHeld: boolean): Promise<void> =>
  eventually(`${keys.join()} are ${isHeld ? 'held' : 'free'}`, async () =>
    (await Promise.all(keys.map((key) => locks.inspect(key)))).every(({ held }) => held === isHeld),
  );

describe('a call with takeAhead that ends early', () => {
  it('releases its later keys while one answer is missing', async () => {
    let answer = nothing;
    const silence = new Promise<void>((resolve) => (answer = resolve));
    await start(
      async ({ key }, waiting) => {
        if (key !== CART[1]) return waiting();
        waiting().catch(nothing);
        await areHeld(CART, true);
        throw GONE;
      },
      (key) => (key === CART[1] ? silence : undefined),
    );
    await expect(locks.run(CART, nothing)).rejects.toBe(GONE);
    await areHeld(CART.slice(2), false).finally(answer);
    await areHeld(CART, false);
  });

  it('takes no further key when its first one arrives', async () => {
    const asked: string[] = [];
    let abandoned: Promise<unknown> | undefined;
    await start(
      ({ key }, waiting) => {
        if (key !== CART[0]) return waiting();
        abandoned = waiting().catch(nothing);
        return Promise.reject(GONE);
      },
      (key) => void asked.push(key),
    );
    await expect(locks.run(CART, nothing)).rejects.toBe(GONE);
    await abandoned;
    expect(asked).toEqual(['warm', CART[0]]);
    await areHeld(CART, false);
  });
});
