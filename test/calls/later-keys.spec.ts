/** Within one process, a call with several keys has its place in each queue by its arrival. `test/typeorm` has this for `typeormLock()`. */
import { randomUUID } from 'node:crypto';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  LockEvents,
  LockModule,
  LockService,
  memoryLock,
  type LockStrategyFactory,
} from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { eventually } from '../support/eventually';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';

let postgres: SharedServer;
let app: TestingModule;

beforeAll(async () => (postgres = await sharedPostgres()));
afterEach(() => app.close());
afterAll(() => postgres.stop());

it.each<[string, () => LockStrategyFactory]>([
  ['memoryLock()', () => memoryLock()],
  ['sqlLock()', () => sqlLock({ url: postgres.url, timeout: 60_000 })],
])('a cart passes the buyers of its second product that came after it, with %s', async (_, strategy) => {
  const imports = [LockModule.forRoot({ strategy: strategy(), defaults: { waitTime: 100_000 } })];
  app = await (await Test.createTestingModule({ imports }).compile()).init();
  const locks = app.get(LockService);
  const [first, second] = [`a:${randomUUID()}`, `b:${randomUUID()}`];
  const holders = [await locks.acquire(first), await locks.acquire(second)];
  let waits = 0;
  app.get(LockEvents).on('waiting', () => (waits += 1));
  const served: string[] = [];
  const calls: Promise<unknown>[] = [];
  for (const [name, keys] of Object.entries({ earlier: second, cart: [first, second], later: second })) {
    calls.push(locks.run(keys, () => served.push(name)));
    await eventually(`${name} waits`, () => waits === calls.length);
  }
  await holders[0].release();
  await eventually('the cart waits for its second product', () => waits === 4);
  await holders[1].release();
  await Promise.all(calls);
  expect(served).toEqual(['earlier', 'cart', 'later']);
});
