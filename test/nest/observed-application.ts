import { types } from 'node:util';
import { Controller, Get, Module, type ModuleMetadata } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { createObserveModule } from '@nestjs/observe';
import { LockService } from 'nestjs-distributed-lock';
import { startCollector } from '../support/observe-collector';

const closings: (() => unknown)[] = [];

export async function closeObserved(): Promise<void> {
  for (const close of closings.splice(0).reverse()) await close();
}

/** An application with `@nestjs/observe`, as `nest new` makes it. */
export async function startObserved({ imports = [], controllers = [], providers }: ModuleMetadata) {
  const collector = await startCollector();
  closings.push(() => collector.close());
  const { ObserveModule, ObserveInstrument } = createObserveModule();
  const account = { endpoint: collector.endpoint, appKey: 'test', appSecret: 'test', serviceId: 'shop' };
  const waiting: (() => Promise<void>)[] = [];

  @Controller()
  class Routes {
    @Get()
    async run() {
      await waiting.shift()?.();
      // Observe runs a method on the proxy only while it traces.
      return types.isProxy(this);
    }
  }
  @Module({
    imports: [ObserveModule.forRoot(account), ...imports],
    controllers: [Routes, ...controllers],
    providers,
  })
  class Root {}

  const notes: string[] = [];
  const warnings: string[] = [];
  const note = (line: string, ...more: unknown[]) => more.at(-1) === 'DistributedLock' && warnings.push(line);
  const logger = { log: (line: string) => notes.push(line), warn: note, error: note };
  const app = await NestFactory.create(Root, { instrument: ObserveInstrument, logger, abortOnError: false });
  closings.push(() => app.close());
  await app.listen(0, '127.0.0.1');
  const url = await app.getUrl();

  const inRequest = async <T>(work: () => Promise<T>): Promise<T> => {
    let result!: Promise<T>;
    waiting.push(async () => void (await Promise.allSettled([(result = work())])));
    expect(await (await fetch(url)).json()).toBe(true);
    return result;
  };
  return { app, url, notes, warnings, inRequest, locks: app.get(LockService) };
}

export const decline = () => Promise.reject(new Error('declined'));
