import { memoryLock } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import type { Faults, Scene } from '../scene';
import { withEachStrategy, withRedisLock } from '../strategies';

/** Redis has run for less than the `ttl`, so its locks stay closed. */
async function inGracePeriod(scene: Scene) {
  const { url } = await scene.redis();
  return { strategy: redisLock({ url, afterRestart: 'always' }), strategies: { local: memoryLock() } };
}

export const BUSY: Faults = {
  ...withEachStrategy('Another server holds the lock', async (scene, { settings }) => {
    const [holder, app] = [
      await scene.start(settings),
      await scene.start(settings, { options: { waitTime: 0 } }),
    ];
    await holder.locks.acquire('stock:42');
    await app.sell();
  }),

  async 'A call waits in vain'(scene) {
    const { settings } = await withRedisLock(scene);
    const [holder, app] = [
      await scene.start(settings),
      await scene.start(settings, { options: { waitTime: '2s' } }),
    ];
    await holder.locks.acquire('stock:42');
    await app.sell();
    await scene.logged(/has waited/);
  },

  async 'A call waits in vain inside another lock'(scene) {
    const { settings } = await withRedisLock(scene);
    const holder = await scene.start(settings);
    const app = await scene.start(settings, {
      work: () => app.locks.run('cart:7', () => 1, { waitTime: '2s' }),
    });
    await holder.locks.acquire('cart:7');
    await app.sell();
    await scene.logged(/has waited/);
  },

  async 'A call waits for the lease that its own process has acquired'(scene) {
    const app = await scene.start((await withRedisLock(scene)).settings, { options: { waitTime: 0 } });
    await app.locks.acquire('stock:42');
    await app.sell();
  },

  async 'A call waits inside another lock, after a restart of Redis'(scene) {
    const work = (): Promise<unknown> => app.locks.run('cart:7', () => 1, { waitTime: '2s' });
    const app = await scene.start(await inGracePeriod(scene), { options: { strategy: 'local' }, work });
    await app.sell();
    await scene.logged(/has waited/);
  },
};
