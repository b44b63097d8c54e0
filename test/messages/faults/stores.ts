import { Cluster } from 'ioredis';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { eventually } from '../../support/eventually';
import { OUTSIDE_TESTS, withVariables } from '../../support/outside-tests';
import type { Faults } from '../scene';

/** No connection is made to it. */
const NOWHERE = { host: '127.0.0.1', port: 1 };

export const STORES: Faults = {
  'The variable with the host of Redis is not set': (scene) =>
    scene.refused(() => redisLock({ options: { host: undefined } })),

  "The options have node-redis' name for the database"(scene) {
    const options = { ...NOWHERE, database: 3 };
    return scene.refused(() => redisLock({ options }));
  },

  'Sentinel is used without replicas': (scene) =>
    scene.refused(() =>
      scene.start({ strategy: redisLock({ options: { sentinels: [NOWHERE], name: 'locks' } }) }),
    ),

  'A Cluster is used without replicas': (scene) =>
    scene.refused(() =>
      scene.start({ strategy: redisLock({ client: new Cluster([NOWHERE], { lazyConnect: true }) }) }),
    ),

  async 'A node of a quorum evicts keys'(scene) {
    const evicting = await scene.redis('--maxmemory', '100mb', '--maxmemory-policy', 'allkeys-lru');
    const nodes = [evicting, await scene.redis(), await scene.redis()].map(({ url }) => url);
    await scene.refused(() => scene.start({ strategy: quorumLock({ nodes, nodeTimeout: '20s' }) }));
  },

  'pg would ignore the database in the options': (scene) =>
    scene.refused(() => sqlLock({ url: 'postgres://127.0.0.1:1', options: { database: 'shop' } })),

  "mysql2 can't check the server's name": (scene) =>
    scene.refused(() =>
      sqlLock({ url: 'mysql://127.0.0.1:1/shop?ssl-mode=VERIFY_IDENTITY', options: { ssl: 'Amazon RDS' } }),
    ),

  async 'The application is closed while its start waits for a young Redis'(scene) {
    const factory = redisLock({ url: (await scene.redis()).url });
    const context = { strategy: 'default', get: () => undefined as never };
    const strategy = await withVariables(OUTSIDE_TESTS, () => factory(context));
    const refused = scene.refused(() => strategy.connect?.());
    await strategy.inspect?.('stock:42');
    await strategy.close?.();
    await refused;
  },

  async "A call with whenBusy: 'skip' meets a grace period"(scene) {
    const redis = await scene.redis();
    const options = { whenBusy: 'skip', waitTime: 0 };
    const app = await scene.start({ strategy: redisLock({ url: redis.url }) }, { options });
    await redis.restart({ keepData: false });
    await eventually('it has reconnected', () => app.locks.inspect('other').then(Boolean, () => false));
    await app.sell();
  },
};
