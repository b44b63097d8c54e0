import { AsyncLocalStorage } from 'node:async_hooks';
import type { DynamicModule, Provider } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Cron, ScheduleModule } from '@nestjs/schedule';
import {
  ExclusiveJob,
  Leader,
  LockModule,
  LockService,
  memoryLock,
  type LockRequest,
  type LockStrategyFactory,
} from 'nestjs-distributed-lock';
import { eventually } from '../support/eventually';

const request = new AsyncLocalStorage<string>();
let warnings: { text: string; request?: string }[];

function start(imports: DynamicModule[], providers: Provider[] = []) {
  warnings = [];
  const warn = (text: string) => warnings.push({ text, request: request.getStore() });
  return NestFactory.createApplicationContext(
    { module: class App {}, imports, providers },
    { logger: { log() {}, error() {}, warn }, abortOnError: false },
  );
}

describe('options with a getter in their class', () => {
  const read = jest.fn(memoryLock);
  class Config {
    get strategy() {
      return read();
    }
  }

  it('are refused by forRoot, which reads no getter', () => {
    expect(() => LockModule.forRoot(new Config())).toThrow(/can't read strategy .*forRootAsync/);
    expect(read).not.toHaveBeenCalled();
  });

  it('work as that error advises', async () => {
    await (await start([LockModule.forRootAsync({ useFactory: () => new Config() })])).close();
    expect(warnings).toEqual([]);
    expect(read).toHaveBeenCalled();
  });
});

it('a leader stops applying after a failed start', async () => {
  class Jobs {
    @Cron('0 * * * * *', { unrefTimeout: true })
    @ExclusiveJob('settle', { catchUp: '2h' })
    async settle() {}

    @Leader('feed')
    listen() {}
  }
  let signal: AbortSignal | undefined;
  const strategy: LockStrategyFactory = (nest) => {
    const built = memoryLock()(nest);
    const acquire = built.acquire.bind(built);
    built.acquire = (wanted: LockRequest) => ((signal ??= wanted.signal), acquire(wanted));
    return built;
  };
  await expect(start([LockModule.forRoot({ strategy }), ScheduleModule.forRoot()], [Jobs])).rejects.toThrow(
    'catchUp',
  );
  expect(signal?.aborted).toBe(true);
});

it("the warning of a slow wait has no other request's context", async () => {
  const app = await start([LockModule.forRoot({ strategy: memoryLock() })]);
  const locks = app.get(LockService);
  const holder = await request.run('holder', () => locks.acquire('cart'));
  await eventually('the warning', async () => {
    await request.run('waiter', () => locks.tryAcquire('cart', { waitTime: '2s' }));
    return warnings.length > 0;
  });
  await holder.release();
  await app.close();
  expect(warnings[0].text).toContain('has waited');
  expect(warnings[0].request).toBeUndefined();
});
