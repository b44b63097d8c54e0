import { redisLock } from 'nestjs-distributed-lock/redis';
import type { Faults } from '../scene';
import { withEachStrategy, withRedisLock } from '../strategies';

export const UNAVAILABLE: Faults = {
  ...withEachStrategy('The store is down', async (scene, { settings, stores }) => {
    const app = await scene.start(settings, { options: { waitTime: 0 } });
    for (const store of stores) await store.kill();
    await app.untilRefusing(/ECONNREFUSED/);
    await app.sell();
  }),

  async 'Redis is down at the start'(scene) {
    const { settings, stores } = await withRedisLock(scene);
    await stores[0].kill();
    await scene.start(settings);
    await scene.logged(/can't be reached/);
  },

  async 'Redis has restarted without its data'(scene) {
    const { settings, stores } = await withRedisLock(scene);
    const app = await scene.start(settings, { options: { waitTime: 0 } });
    await app.sell();
    await stores[0].restart({ keepData: false });
    await app.untilRefusing(/stays closed/);
    await app.sell();
    await scene.logged(/Redis restarted/);
  },

  async 'The password of Redis is wrong'(scene) {
    const { host, port } = await scene.redis('--requirepass', 'right');
    const strategy = redisLock({ url: `redis://:wrong@${host}:${port}` });
    await (await scene.start({ strategy }, { options: { waitTime: 0 } })).sell();
    await scene.logged(/^Redis .*WRONGPASS/);
  },

  async 'The memory of Redis is full'(scene) {
    const { settings, stores } = await withRedisLock(scene);
    const app = await scene.start(settings, { options: { waitTime: 0 } });
    await stores[0].ask('CONFIG', 'SET', 'maxmemory', '1');
    await app.sell();
    await scene.logged(/Redis rejects/);
  },
};
