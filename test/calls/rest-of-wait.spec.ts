/** A `waitTime` that ends between the keys of a call is no outage. */
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { Test, type TestingModule } from '@nestjs/testing';
import { LockModule, LockService, memoryLock } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { TcpProxy } from '../support/tcp-proxy';

// A second would be an upper time.
jest.mock('../../libs/lock/src/contracts/lock-strategy', () => ({
  ...jest.requireActual<object>('../../libs/lock/src/contracts/lock-strategy'),
  MIN_RESPONSE_TIME_MS: 600_000,
}));

const OPTIONS = { waitTime: 200, whenUnavailable: 'run' } as const;
const prefix = `${randomUUID()}:`;
const apps: TestingModule[] = [];
let server: SharedServer;
let proxy: TcpProxy;
let locks: LockService;

/** The first key of each cart is in memory, so it needs no answer in time. */
async function start(url: string): Promise<LockService> {
  const strategies = { default: redisLock({ url, prefix }), memory: memoryLock({ resources: ['cart'] }) };
  const app = await Test.createTestingModule({ imports: [LockModule.forRoot({ strategies })] }).compile();
  apps.push(await app.init());
  return app.get(LockService);
}

beforeAll(async () => {
  server = await sharedRedis();
  const url = new URL(server.url);
  proxy = await TcpProxy.open({ host: url.hostname, port: Number(url.port) });
  url.host = `127.0.0.1:${proxy.port}`;
  locks = await start(url.href);
  await locks.run('warm', () => undefined, { waitTime: 60_000 });
});

afterAll(async () => {
  for (const app of apps) await app.close();
  await proxy.close();
  await server.stop();
});

function answeredLate<T>(call: () => Promise<T>): Promise<T> {
  proxy.fallSilent();
  const answering = sleep(400).then(() => proxy.speakAgain());
  return call().finally(() => answering);
}

it('takes a free key whose answer comes after waitTime', async () => {
  const cart = () => locks.run(['cart:1', 'stock:1'], (lease) => lease.assertHeld(), OPTIONS);
  await expect(answeredLate(cart)).resolves.toBeUndefined();
});

it('runs nothing beside a holder if the answer comes after waitTime', async () => {
  await using held = await (await start(server.url)).acquire('stock:2', { waitTime: 60_000 });
  const cart = () => locks.run(['cart:2', held.key], () => 'ran', OPTIONS);
  await expect(answeredLate(cart)).rejects.toMatchObject({ code: 'LOCK_BUSY' });
});

it('gives no further time to a store that is silent from the first key', async () => {
  proxy.fallSilent();
  const cart = locks.run(['stock:3', 'stock:4'], () => 'ran', { waitTime: 200 });
  await expect(cart.finally(() => proxy.speakAgain())).rejects.toMatchObject({ code: 'LOCK_UNAVAILABLE' });
});
