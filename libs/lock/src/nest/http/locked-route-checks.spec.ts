import {
  Controller,
  Get,
  Injectable,
  SetMetadata,
  UseInterceptors,
  type CallHandler,
  type INestApplication,
  type NestInterceptor,
  type Provider,
} from '@nestjs/common';
import { APP_INTERCEPTOR } from '@nestjs/core';
import { Test } from '@nestjs/testing';
import { currentLease, DistributedLockInterceptor, LockModule, memoryLock } from 'nestjs-distributed-lock';
import { map } from 'rxjs';

/** Answers with the key that it runs under. */
@Injectable()
class Other implements NestInterceptor {
  intercept(_context: unknown, next: CallHandler) {
    const key = currentLease()?.key ?? 'outside';
    return next.handle().pipe(map(() => key));
  }
}

type Interceptors = Parameters<typeof UseInterceptors>;
interface Places {
  global?: Interceptors;
  controller?: Interceptors;
  method?: Interceptors;
}

let app: INestApplication | undefined;
// After a failed start, Nest's `close()` throws that error again.
afterEach(() => app?.close().catch(() => undefined));

async function answer({ global = [], controller = [], method = [] }: Places): Promise<string> {
  @Controller()
  @UseInterceptors(...controller)
  class Shop {
    @Get()
    @UseInterceptors(...method)
    sell() {
      return 'sold';
    }
  }
  const module = await Test.createTestingModule({
    imports: [LockModule.forRoot({ strategy: memoryLock() })],
    controllers: [Shop],
    providers: global.map((useClass) => ({ provide: APP_INTERCEPTOR, useClass }) as Provider),
  }).compile();
  app = module.createNestApplication();
  await app.listen(0, '127.0.0.1');
  return (await fetch(await app.getUrl())).text();
}

const lock = (...inside: (typeof Other | Other)[]) => DistributedLockInterceptor.of('stock', { inside });

it.each<[string, () => Places]>([
  ['on the method', () => ({ method: [lock(), Other] })],
  ['as an instance', () => ({ method: [lock(), new Other()] })],
  ['on a method of a locked controller', () => ({ controller: [lock()], method: [Other] })],
  ['on a controller under a global lock', () => ({ global: [lock()], controller: [Other] })],
  ['among the global ones', () => ({ global: [lock(), Other] })],
  ['between two locks', () => ({ method: [lock(), Other, DistributedLockInterceptor.of('cart')] })],
])('refuses an interceptor after of() %s', async (_, places) => {
  await expect(answer(places())).rejects.toThrow('Shop.sell has the interceptor Other after');
});

it.each<[string, () => Places, string]>([
  ['before it', () => ({ global: [Other], controller: [Other], method: [Other, lock()] }), 'outside'],
  ['that it names', () => ({ method: [lock(Other), Other] }), 'stock'],
  ['whose instance it names', () => ({ controller: [lock(new Other())], method: [new Other()] }), 'stock'],
  [
    'of this library',
    () => ({ method: [lock(), DistributedLockInterceptor, DistributedLockInterceptor.of('cart')] }),
    'sold',
  ],
])('runs an interceptor %s', async (_, places, expected) => {
  expect(await answer(places())).toBe(expected);
});

it('refuses an interceptor after of() on a handler that is no route', async () => {
  @Controller()
  @UseInterceptors(lock(), Other)
  class Orders {
    @SetMetadata('microservices:pattern', ['order'])
    order(): void {}
  }
  const imports = [LockModule.forRoot({ strategy: memoryLock() })];
  app = (
    await Test.createTestingModule({ imports, controllers: [Orders] }).compile()
  ).createNestApplication();
  await expect(app.init()).rejects.toThrow('Orders.order has the interceptor Other after');
});

it('tells interceptors that are plain objects apart', async () => {
  const [named, other] = [1, 2].map(() => ({ intercept: new Other().intercept.bind(undefined) }));
  await expect(answer({ method: [lock(named), named, other] })).rejects.toThrow(
    /interceptor number 2 after.*in a constant/,
  );
  expect(await answer({ method: [lock(named), named] })).toBe('stock');
});

it.each([Other, [undefined], 'Other'])('refuses inside: %p', (inside) => {
  expect(() => DistributedLockInterceptor.of('stock', { inside } as never)).toThrow('inside must be a list');
});

it.each(['stock:<id>', ['cart:<params.id>', 'stock:<id>']])('refuses <id> in %p', (key) => {
  expect(() => DistributedLockInterceptor.of(key)).toThrow('write <params.id>');
});
