import 'reflect-metadata';
import { Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { DataSource } from 'typeorm';
import { processorTime, serve } from '../workers/worker';

export interface LocklessInput {
  readonly url: string;
  readonly hasLibrary: boolean;
}

let dataSource: DataSource;

serve({
  async open({ url, hasLibrary }: LocklessInput) {
    dataSource = await new DataSource({ type: 'postgres', url }).initialize();
    const library = hasLibrary ? await import('nestjs-distributed-lock') : undefined;
    const imports = library ? [library.LockModule.forRoot({ strategy: library.memoryLock() })] : [];
    @Module({ imports, providers: [{ provide: DataSource, useValue: dataSource }] })
    class Shop {}
    await NestFactory.createApplicationContext(Shop, { logger: false, abortOnError: false });
  },
  /** Resolves to the microseconds of processor time per transaction. */
  async measure(count: number): Promise<number> {
    const before = processorTime();
    for (let done = 0; done < count; done += 1) await dataSource.transaction(() => Promise.resolve());
    return ((processorTime() - before) / count) * 1_000;
  },
});
