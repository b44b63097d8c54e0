import 'reflect-metadata';
import assert from 'node:assert/strict';
import { setTimeout as pause } from 'node:timers/promises';
import { Controller, Get, Module, UseFilters, type INestApplication, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { OnEvent } from '@nestjs/event-emitter';
import { EventPattern } from '@nestjs/microservices';
import { WebSocketGateway } from '@nestjs/websockets';
import {
  createLocks,
  DistributedLock,
  DistributedLockExceptionFilter,
  LockModule,
  LockService,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { readFileSync } from 'node:fs';
import { io } from 'socket.io-client';

/** Only the consumer's project has this package, and with it its types. */
const connect = io as unknown as (url: string, options: object) => NodeJS.EventEmitter;
const isNest12 = /"version": "12/.test(readFileSync('node_modules/@nestjs/core/package.json', 'utf8'));
const strategy = () => redisLock({ url: process.env['REDIS_URL'], prefix: process.env['LOCK_PREFIX'] });
const log: string[] = [];

@WebSocketGateway()
@UseFilters(DistributedLockExceptionFilter)
class Rooms {
  present = 0;

  @DistributedLock('room', { waitTime: 0 })
  async handleConnection(): Promise<void> {
    this.present += 1;
  }

  @DistributedLock('room')
  async handleDisconnect(): Promise<void> {
    this.present = 0;
  }
}

@Controller()
class Accounts {
  answer: (() => void) | undefined;

  @Get()
  visit(): Promise<void> {
    return new Promise((resolve) => (this.answer = resolve));
  }

  @EventPattern<string>('paid')
  paid(): void {}

  @OnEvent('changed')
  @DistributedLock('account')
  async changed(): Promise<string> {
    return 'handled';
  }
}

async function until(isSo: () => unknown): Promise<void> {
  while (!isSo()) await pause(10);
}

async function start(providers: Type[]): Promise<INestApplication> {
  @Module({
    imports: [LockModule.forRoot({ strategy: strategy(), shutdownTimeout: '10m' })],
    controllers: [Accounts],
    providers,
  })
  class App {}
  const app = await NestFactory.create(App, {
    logger: { log() {}, warn() {}, error: (line) => log.push(String(line)) },
  });
  app.connectMicroservice({ options: { host: '127.0.0.1', port: 0 } });
  await app.listen(0, '127.0.0.1');
  return app;
}

/** A refused client is disconnected, and a hook without a limit outlasts the usual `waitTime`. */
async function playGateway(other: LockService): Promise<void> {
  const app = await start([Rooms]);
  const [rooms, url] = [app.get(Rooms), await app.getUrl()];
  rooms.present = 1;
  const lease = await other.acquire('room');
  const told: string[] = [];
  const client = connect(url, { transports: ['websocket'], reconnection: false });
  client.on('exception', ({ code }: { code: string }) => told.push(code));
  assert.equal(await new Promise((resolve) => client.on('disconnect', resolve)), 'io server disconnect');
  assert.deepEqual(told, isNest12 ? ['LOCK_BUSY'] : []);
  assert.match(log.join(), /Rooms.handleConnection dropped an event for "room"/);
  await assert.rejects(app.get(LockService).acquire('room'));
  await lease.release();
  await until(() => rooms.present === 0);
  await app.close();
}

/** What becomes of a waiting event while a request keeps the HTTP server open. */
async function playShutDown(other: LockService, providers: Type[], expected: string): Promise<void> {
  const app = await start(providers);
  const [accounts, locks] = [app.get(Accounts), app.get(LockService)];
  const lease = await other.acquire('account');
  const request = fetch(await app.getUrl(), { headers: { connection: 'close' } });
  await until(() => accounts.answer);
  const event = accounts.changed().catch(() => 'dropped');
  const closing = app.close();
  if (expected === 'dropped') await event;
  // Each of these calls gets a second.
  else for (let call = 0; call < 3; call += 1) await assert.rejects(locks.acquire('account'));
  await lease.release();
  assert.equal(await event, expected);
  accounts.answer?.();
  await Promise.all([request, closing]);
}

export async function play(): Promise<void> {
  const other = await createLocks({ strategy: strategy() });
  await playGateway(other);
  await playShutDown(other, [], isNest12 ? 'handled' : 'dropped');
  // Socket.IO closes the HTTP server itself. Nest 11 closes the consumers after that, and Nest 12.8 meanwhile.
  await playShutDown(other, [Rooms], isNest12 ? 'handled' : 'dropped');
  await other.close();
}
