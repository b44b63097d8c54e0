import { type CallHandler, Controller, Get, Sse, UseInterceptors } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { initContract } from '@ts-rest/core';
import { TsRestHandler } from '@ts-rest/nest';
import { DistributedLock, DistributedLockInterceptor, LockModule, memoryLock } from 'nestjs-distributed-lock';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { firstValueFrom, of } from 'rxjs';
import type { Faults, Scene } from '../scene';
import { withTypeormLock } from '../strategies';

class TimeoutInterceptor {
  intercept(_context: unknown, next: CallHandler) {
    return next.handle();
  }
}

/** The decorators are listed from top to bottom. */
function startRoute(scene: Scene, ...decorators: unknown[]): Promise<void> {
  @Controller()
  class Prices {
    watch(): void {}
  }
  const { prototype } = Prices;
  Reflect.decorate(
    decorators as MethodDecorator[],
    prototype,
    'watch',
    Object.getOwnPropertyDescriptor(prototype, 'watch'),
  );
  const imports = [LockModule.forRoot({ strategy: memoryLock(), transactions: typeormTransactions() })];
  const builder = Test.createTestingModule({ imports, controllers: [Prices] });
  return scene.refused(async () => (await builder.compile()).init());
}

const locksOf = async (scene: Scene) => (await scene.start({ strategy: memoryLock() })).locks;

/** Routes, streams, and the arguments of `LockService`. */
export const ROUTES: Faults = {
  'An interceptor is listed after of()': (scene) =>
    startRoute(scene, Get(), UseInterceptors(DistributedLockInterceptor.of('prices'), TimeoutInterceptor)),

  'The option inside is no list': (scene) =>
    scene.refused(() => DistributedLockInterceptor.of('prices', { inside: TimeoutInterceptor as never })),

  'of() is above @TsRestHandler'(scene) {
    const { route } = initContract().router({ route: { method: 'GET', path: '/prices', responses: {} } });
    return startRoute(scene, UseInterceptors(DistributedLockInterceptor.of('prices')), TsRestHandler(route));
  },

  'The key of a route has <id>': (scene) => scene.refused(() => DistributedLockInterceptor.of('stock:<id>')),

  'A route with @Sse() has a transaction': (scene) =>
    startRoute(scene, Sse(), UseInterceptors(DistributedLockInterceptor.of('prices', { transaction: true }))),

  async 'A stream is locked with typeormLock()'(scene) {
    const { locks } = await scene.start((await withTypeormLock(scene)).settings);
    await scene.refused(() => firstValueFrom(locks.observe('prices', () => of(1))));
  },

  async 'A method returns a generator'(scene) {
    const locks = await locksOf(scene);
    await scene.refused(() => locks.run('export', function* () {}));
  },

  async 'A method returns an Observable'(scene) {
    const locks = await locksOf(scene);
    await scene.refused(() => locks.run('export', () => of(1)));
  },

  async 'acquire() is asked for a transaction'(scene) {
    const locks = await locksOf(scene);
    await scene.refused(() => locks.acquire('stock:42', { transaction: true } as object));
  },

  async 'acquire() gets a number in place of its options'(scene) {
    const locks = await locksOf(scene);
    await scene.refused(() => locks.acquire('stock:42', 30_000 as never));
  },

  async 'A key of LockService lacks its value'(scene) {
    const locks = await locksOf(scene);
    for (const key of ['stock:undefined', 'stock:<id>'])
      await scene.refused(() => locks.run(key, () => 'sold'));
  },

  async 'A key function returns a list with a gap'(scene) {
    class Carts {
      @DistributedLock(() => ['item:1', null as never])
      async checkOut(): Promise<void> {}
    }
    const app = await scene.start({ strategy: memoryLock() }, {}, { providers: [Carts] });
    await scene.refused(() => app.get(Carts).checkOut());
  },
};
