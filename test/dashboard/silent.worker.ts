import { Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';

/** A process that has locks until it ends. Its arguments are the address of Redis, then `hold:KEY` or `want:KEY`. */
const [url = '', ...requests] = process.argv.slice(2);

@Module({ imports: [LockModule.forRoot({ strategy: redisLock({ url }) })] })
class Server {}

async function main(): Promise<void> {
  const application = await NestFactory.createApplicationContext(Server, { logger: false });
  const locks = application.get(LockService);
  for (const request of requests) {
    const [what, key = ''] = request.split(':');
    const lease = locks.acquire(key, { waitTime: Infinity, ttl: 60_000 });
    if (what === 'hold') await lease;
  }
  console.log('ready');
}

void main();
