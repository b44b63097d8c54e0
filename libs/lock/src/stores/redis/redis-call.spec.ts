import { request } from 'test/support/redis-locks';
import { confirmLease } from '../../contracts/internal/lease-confirmation.js';
import type { LockRoute } from './lock-route.js';
import { RedisCall } from './redis-call.js';

/**
 * The server is a fake, because no real one can be made to break its connection between every two polls. The fake clock advances by 100 ms
 * each time it is read.
 */
it('ends a confirmation a second after the first of many lost connections', async () => {
  let now = 0;
  const askedAt: number[] = [];
  const route = {
    clock: { now: () => (now += 100) },
    server: {
      get reconnectingSince() {
        return now < 10_000 ? now : undefined;
      },
    },
    remaining: () => 60_000,
    extend(call: RedisCall) {
      askedAt.push(now);
      call.extended(new Error('read ECONNRESET'));
    },
  } as unknown as LockRoute;
  const call = new RedisCall(
    request({ waitTime: Infinity }),
    'default',
    new Set(),
    route,
    undefined,
    undefined,
  );
  call.granted(1);

  await expect(confirmLease(call)).rejects.toMatchObject({ code: 'LOCK_UNAVAILABLE' });
  expect(askedAt).toEqual([100, 1_100]);
});
