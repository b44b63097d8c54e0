/** Applications that would give wrong results, and so don't start. */
import type { DynamicModule, Provider, Type } from '@nestjs/common';
import { OnEvent } from '@nestjs/event-emitter';
import { Cron, Interval, ScheduleModule, Timeout } from '@nestjs/schedule';
import { initContract } from '@ts-rest/core';
import { TsRestHandler } from '@ts-rest/nest';
import {
  createLocks,
  DistributedLock,
  ExclusiveJob,
  Leader,
  LockModule,
  LockStrategyProvider,
  memoryLock,
} from 'nestjs-distributed-lock';
import type { Fault, Faults } from '../scene';
import { withRedisLock } from '../strategies';

const nightly = (): MethodDecorator => Cron('0 2 * * *', { timeZone: 'UTC' });

/** A class with one method, whose decorators are listed from top to bottom. */
function classWith(name: string, ...decorators: unknown[]): Type {
  class Provided {
    async run(): Promise<void> {}
  }
  Object.defineProperty(Provided, 'name', { value: name });
  const { prototype } = Provided;
  const descriptor = Object.getOwnPropertyDescriptor(prototype, 'run');
  const decorated = Reflect.decorate(decorators as MethodDecorator[], prototype, 'run', descriptor);
  Object.defineProperty(prototype, 'run', decorated);
  return Provided;
}

function importing(locks: () => DynamicModule): Fault {
  return (scene) => scene.refused(() => scene.start(undefined, {}, { imports: [locks()] }));
}

function providing(providers: () => Provider[], scheduler = () => [ScheduleModule.forRoot()]): Fault {
  return async (scene) => {
    const imports = [LockModule.forRoot((await withRedisLock(scene)).settings), ...scheduler()];
    return scene.refused(() => scene.start(undefined, {}, { imports, providers: providers() }));
  };
}

export const START: Faults = {
  'LockModule has no strategy': importing(() => LockModule.forRoot({})),

  'LockModule has named strategies only': importing(() =>
    LockModule.forRoot({ strategies: { jobs: memoryLock() } }),
  ),

  'createLocks has no strategy': (scene) => scene.refused(() => createLocks({})),

  'The strategy is a getter of a class': importing(() => {
    class Config {
      get strategy() {
        return memoryLock();
      }
    }
    return LockModule.forRoot(new Config());
  }),

  'The strategy stands beside useFactory': importing(() =>
    LockModule.forRootAsync({ useFactory: () => ({}), strategy: memoryLock() } as never),
  ),

  'A resource is a pattern': importing(() =>
    LockModule.forRoot({
      strategy: memoryLock(),
      strategies: { stocks: memoryLock({ resources: ['stock:*'] }) },
    }),
  ),

  'Another module provides a LockStrategyProvider': providing(() => [
    { provide: LockStrategyProvider, useValue: { nameFor: () => 'default' } },
  ]),

  'A scheduled method has @DistributedLock': providing(() => [
    classWith('Report', nightly(), DistributedLock('report')),
  ]),

  'The waitTime of a scheduled method outlasts its holdAtLeast': providing(() => [
    classWith('Report', nightly(), DistributedLock('report', { holdAtLeast: '2s' })),
  ]),

  'A job has @Timeout': providing(() => [classWith('Seed', Timeout(1_000), ExclusiveJob('seed'))]),

  'A job has @Timeout and oncePerTick': providing(() => [
    classWith('Seed', Timeout(1_000), ExclusiveJob('seed', { oncePerTick: true })),
  ]),

  'A job has @Cron with a date from the clock': providing(() => [
    classWith('Seed', Cron(new Date('2040-01-01T00:00:00.123Z')), ExclusiveJob('seed')),
  ]),

  'A job has catchUp, and no schedule': providing(() => [
    classWith('Report', ExclusiveJob('report', { catchUp: '1h' })),
  ]),

  'Two jobs have one key and the same ticks': providing(() =>
    ['Invoices', 'Payouts'].map((name) => classWith(name, nightly(), ExclusiveJob('ledger'))),
  ),

  'Two jobs spell one key differently': providing(() => [
    classWith('Invoices', nightly(), ExclusiveJob('ledger:EU')),
    classWith('Payouts', nightly(), ExclusiveJob('ledger:eu')),
  ]),

  'The scheduler is unknown': providing(
    () => [class ScheduleExplorer {}, classWith('Report', nightly(), ExclusiveJob('report'))],
    () => [],
  ),

  'The scheduler hides the period of an interval': providing(() => {
    const hide: MethodDecorator = (_target, _key, { value }) =>
      Reflect.defineMetadata('SCHEDULE_INTERVAL_OPTIONS', {}, value as object);
    return [classWith('Report', hide, Interval(60_000), ExclusiveJob('report'))];
  }),

  'Two leaders spell one key differently': providing(() => [
    classWith('Prices', Leader('feed:EU')),
    classWith('Rates', Leader('feed:eu')),
  ]),

  'An event handler has two lock decorators': providing(() => [
    classWith('Totals', OnEvent('sold'), DistributedLock('shop'), DistributedLock('totals')),
  ]),

  'A locked method has @TsRestHandler': providing(() => {
    const { buy } = initContract().router({ buy: { method: 'GET', path: '/buy', responses: { 200: null } } });
    return [classWith('Orders', TsRestHandler(buy), DistributedLock('stock'))];
  }),
};
