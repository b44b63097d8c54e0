/** Fails the locks of handlers whose emitters catch nothing, and prints its log. Jest would hide an unhandled rejection. */
import 'reflect-metadata';
import { once } from 'node:events';
import { OnWorkerEvent } from '@nestjs/bullmq';
import { Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { setImmediate as nextTurn } from 'node:timers/promises';
import { currentLease, DistributedLock, LockModule, memoryLock, LockService } from 'nestjs-distributed-lock';

const traced: MethodDecorator = (_target, _key, descriptor: PropertyDescriptor) => {
  const method = descriptor.value as (...args: unknown[]) => Promise<unknown>;
  descriptor.value = async function (...args: unknown[]) {
    await method.apply(this, args);
  };
};

class Listener {
  @OnWorkerEvent('completed')
  @traced
  @DistributedLock('job:<0>', { waitTime: 0 })
  async completed(id?: string): Promise<void> {
    if (id === 'throws') throw new Error('of the method');
    await once(currentLease()?.signal as AbortSignal, 'abort');
  }
}

@Module({ imports: [LockModule.forRoot({ strategy: memoryLock() })], providers: [Listener] })
class App {}

async function main(): Promise<void> {
  const print = (line: unknown): boolean => process.stdout.write(`${String(line)}\n`);
  process.on('unhandledRejection', (error) => print(`unhandled ${String(error)}`));
  const app = await NestFactory.createApplicationContext(App, {
    logger: { log() {}, warn() {}, error: print },
  });
  for (const id of ['1', '1', undefined, 'throws']) {
    void app.get(Listener).completed(id);
    await nextTurn();
  }
  await app.get(LockService).forceRelease('job:1');
  await app.close();
}

void main();
