import { DistributedLock, ExclusiveJob, LockModule, memoryLock } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { withoutLocks } from 'nestjs-distributed-lock/testing';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import type { Faults } from '../scene';
import { withRedisLock, withTypeormLock } from '../strategies';

class BuyUseCase {
  @DistributedLock('stock:<id>', { waitTime: 0 })
  async execute(id?: number): Promise<unknown> {
    return Promise.resolve(id);
  }
}

export const MISTAKES: Faults = {
  'LockModule is not imported': (scene) => scene.refused(() => scene.start(undefined)),

  'The variable with the URL of Redis is not set': (scene) =>
    scene.refused(() => scene.start({ strategy: redisLock({ url: undefined }) })),

  'An option is misspelt': (scene) =>
    scene.refused(() => scene.start({ strategy: memoryLock() }, { options: { waittime: '5s' } })),

  'A method asks for a transaction, and the module has none': (scene) =>
    scene.refused(() => scene.start({ strategy: memoryLock() }, { options: { transaction: true } })),

  async 'The migration of the lock table has not run'(scene) {
    const { settings } = await withRedisLock(scene);
    await scene.postgres({ hasTables: false });
    await scene.refused(() =>
      scene.start({ ...settings, transactions: typeormTransactions() }, { options: { transaction: true } }),
    );
  },

  async 'Redis evicts keys'(scene) {
    const { url } = await scene.redis('--maxmemory', '100mb', '--maxmemory-policy', 'allkeys-lru');
    await scene.refused(() => scene.start({ strategy: redisLock({ url }) }));
  },

  async 'A value of the key is missing'(scene) {
    const app = await scene.start(
      { strategy: memoryLock() },
      { work: () => app.get(BuyUseCase).execute() },
      { providers: [BuyUseCase] },
    );
    await app.sell();
  },

  async 'A unit test makes an object with new'(scene) {
    await scene.refused(() => new BuyUseCase().execute(42));
    expect(await withoutLocks(new BuyUseCase()).execute(42)).toBe(42);
  },

  async 'A job has transaction: false with typeormLock()'(scene) {
    class Reports {
      @ExclusiveJob('job:report', { transaction: false })
      async run(): Promise<string> {
        return Promise.resolve('written');
      }
    }
    const { settings } = await withTypeormLock(scene);
    const more = { providers: [Reports] };
    await scene.refused(() => scene.start(settings, {}, more));
    // The line of the message.
    const app = await scene.start(
      { ...settings, strategies: { jobs: sqlLock({ dataSource: 'default', resources: ['job'] }) } },
      {},
      more,
    );
    expect(await app.get(Reports).run()).toBe('written');
  },

  async 'A factory provides an object that holds the one with the locked method'(scene) {
    const providers = [{ provide: 'holder', useFactory: () => ({ useCase: new BuyUseCase() }) }];
    const app = await scene.start({ strategy: memoryLock() }, {}, { providers });
    await scene.refused(() => app.get<{ useCase: BuyUseCase }>('holder').useCase.execute(42));
  },

  async 'The options of LockModule come from a locked method'(scene) {
    class Settings {}
    const imports = [{ module: Settings, providers: [BuyUseCase], exports: [BuyUseCase] }];
    const useFactory = (useCase: BuyUseCase) => useCase.execute(42).then(() => ({ strategy: memoryLock() }));
    const module = LockModule.forRootAsync({ imports, inject: [BuyUseCase], useFactory });
    await scene.refused(() => scene.start(undefined, {}, { imports: [module] }));
  },

  async 'A process leads with typeormLock()'(scene) {
    const { locks } = await scene.start((await withTypeormLock(scene)).settings);
    await scene.refused(() => locks.lead('feed', () => Promise.resolve()));
  },
};
