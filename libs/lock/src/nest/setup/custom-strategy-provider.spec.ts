import { Injectable, Logger, type Provider } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import {
  DistributedLock,
  LockEvents,
  LockModule,
  LockStrategyProvider,
  memoryLock,
} from 'nestjs-distributed-lock';

@Injectable()
class Stocks {
  @DistributedLock('stock:<0>')
  async take(_tenant: string): Promise<void> {}

  @DistributedLock('stock:acme', { strategy: 'eu' })
  async audit(): Promise<void> {}
}

const HOMES: Readonly<Record<string, string>> = { acme: 'eu', initech: 'default' };
const homeOf = (key: string): string | undefined => HOMES[key.split(':')[1]];

class Lenient extends LockStrategyProvider {
  override nameFor(key: string, requested?: string): string {
    return homeOf(key) ?? super.nameFor(key, requested);
  }
}

class Strict extends LockStrategyProvider {
  override nameFor(key: string): string {
    const home = homeOf(key);
    if (home === undefined) throw new Error(`"${key}" has no tenant.`);
    return home;
  }
}

const provide = LockStrategyProvider;

let warn: jest.SpyInstance;
beforeEach(() => (warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation()));
afterEach(() => warn.mockRestore());

async function start(extraProviders: Provider[], providers: Provider[]) {
  const locks = LockModule.forRoot({
    strategy: memoryLock(),
    strategies: { eu: memoryLock() },
    extraProviders,
  });
  return (await Test.createTestingModule({ imports: [locks], providers }).compile()).init();
}

it.each([
  ['a subclass with a fallback', { useClass: Lenient }],
  ['a subclass that refuses other keys', { useClass: Strict }],
  ['a plain object', { useValue: { nameFor: (key: string) => homeOf(key) ?? 'nowhere' } }],
])('chooses the strategy per tenant with %s', async (_form, provider) => {
  const app = await start([{ provide, ...provider }], [Stocks]);
  const used: unknown[] = [];
  app.get(LockEvents).on('acquired', ({ strategy }) => used.push(strategy));
  for (const tenant of Object.keys(HOMES)) await app.get(Stocks).take(tenant);
  await app.close();
  expect([used, warn.mock.calls]).toEqual([['eu', 'default'], []]);
});

class Obedient extends Lenient {
  override nameFor(key: string, requested?: string): string {
    return requested ?? super.nameFor(key);
  }
}

it.each([
  ['stock:<0>', 'eu', 'locked by two strategies'],
  ['stock:initech', 'eu', 'locked by two strategies'],
  ['stock:acme', 'default', 'locked by two strategies'],
  ['stock:acme', 'eu', 'starts'],
])('checks a method that gives %s to "%s": %s', async (key, strategy, expected) => {
  class Deliveries {
    @DistributedLock(key, { strategy })
    async add(_tenant: string): Promise<void> {}
  }
  const end = start([{ provide, useClass: Obedient }], [Stocks, Deliveries]).then((app) => app.close());
  expect(await end.then(() => 'starts', String)).toContain(expected);
});

it('refuses two methods that name different strategies for one resource', async () => {
  class Deliveries {
    @DistributedLock('stock:<0>', { strategy: 'default' })
    async add(_tenant: string): Promise<void> {}

    @DistributedLock('stock:acme', { strategy: 'eu' })
    async count(): Promise<void> {}
  }
  await expect(start([{ provide, useClass: Obedient }], [Deliveries])).rejects.toThrow(
    'locked by two strategies',
  );
});

it.each([
  ['its token', { provide, useClass: Lenient }],
  ['its class', Lenient],
])('refuses a provider that another module lists under %s', async (_form, provider) => {
  await expect(start([], [provider])).rejects.toThrow(/which no lock would use.*extraProviders/);
});

it.each([
  ['a subclass without a rule', class Inspector extends LockStrategyProvider {}],
  ['a mock', { provide, useValue: { names: [] } }],
  ['an alias', { provide: 'STRATEGIES', useExisting: LockStrategyProvider }],
])('starts beside %s', async (_form, provider) => {
  await (await start([], [provider])).close();
});

it('starts if LockModule has the provider too', async () => {
  await (await start([{ provide, useClass: Lenient }], [Lenient])).close();
  expect(warn).not.toHaveBeenCalled();
});
