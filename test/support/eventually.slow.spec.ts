import { createLocks, LockUnavailableError } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { eventually } from './eventually';
import { startRedis } from './servers/redis-server';

describe('eventually', () => {
  it('waits on when the handshake with Redis times out', async () => {
    const server = await startRedis();
    server.pause();
    await using locks = await createLocks({ strategy: redisLock({ url: server.url }) });
    const errors: unknown[] = [];
    await eventually('Redis answers', async () => {
      const { processes } = await locks.list().catch((error: unknown) => {
        errors.push(error);
        server.resume();
        throw error;
      });
      return processes === 1;
    });
    expect(errors[0]).toBeInstanceOf(LockUnavailableError);
  });

  it('fails with the last error when the store never answers', async () => {
    const cause = new LockUnavailableError('no answer within 500 ms');
    await expect(eventually('it answers', () => Promise.reject(cause), 0)).rejects.toMatchObject({
      message: 'Waited 0 ms in vain: it answers.',
      cause,
    });
  });

  it.each([new LockUnavailableError('connect ECONNREFUSED'), new Error('no answer within 500 ms')])(
    'passes on %s',
    (error) => expect(eventually('it answers', () => Promise.reject(error))).rejects.toBe(error),
  );
});
