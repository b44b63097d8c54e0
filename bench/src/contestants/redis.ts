import { redisLock } from 'nestjs-distributed-lock/redis';
import { type Contestant, type ContestantOptions, PATIENCE } from './contestant';

/** The library's own: first come, first served, told by a message, with a fencing token, renewed while it is held. */
export async function open({ url, ttl, bypass, limit }: ContestantOptions): Promise<Contestant> {
  const strategy = redisLock({ url, afterRestart: 'seen', bypass })({
    strategy: 'redis',
    get: () => {
      throw new Error('nothing is injected');
    },
  });
  await strategy.connect?.();
  return {
    async run(key, work) {
      const lease = await strategy.acquire({ key, waitTime: PATIENCE, ttl, holdAtLeast: 0, limit });
      try {
        await work();
      } finally {
        // As after a locked method, which does not wait for Redis' answer.
        void lease.release();
      }
    },
    async close() {
      await strategy.close?.();
    },
  };
}
