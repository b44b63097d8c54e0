import 'reflect-metadata';
import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { DistributedLock, LockModule } from 'nestjs-distributed-lock';
import { LockDashboardModule } from 'nestjs-distributed-lock/dashboard';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { serve, shareOfCore } from '../workers/worker';

export interface ServerInput {
  readonly url: string;
  readonly locks: number;
}

@Injectable()
class Stock {
  // No renewal falls into the measurement: `many` measures those.
  @DistributedLock('stock:<id>', { ttl: 3_600_000 })
  hold(id: string, taken: (id: string) => void): Promise<never> {
    taken(id);
    return new Promise(() => undefined);
  }
}

serve({
  /** Starts a server whose calls keep their locks. Returns the address of its page. */
  async open({ url, locks }: ServerInput): Promise<string> {
    @Module({
      imports: [
        LockModule.forRoot({ strategy: redisLock({ url, afterRestart: 'seen' }) }),
        LockDashboardModule.forRoot({ guards: 'none' }),
      ],
      providers: [Stock],
    })
    class Shop {}
    const application = await NestFactory.create(Shop, { logger: false, abortOnError: false });
    await application.listen(0, '127.0.0.1');
    const stock = application.get(Stock);
    for (let id = 0; id < locks; id += 1) {
      await new Promise((resolve, reject) => stock.hold(`${process.pid}-${id}`, resolve).catch(reject));
    }
    return `${await application.getUrl()}/locks`;
  },
  shareOfCore,
});
