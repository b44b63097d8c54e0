import { appendFileSync } from 'node:fs';
import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Leader, LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';

/**
 * A server with a leader, and nothing else that keeps it alive. Its arguments are its name, the address of its store, its `ttl`, and
 * a file to which it adds `<name> starts` and `<name> stops`.
 */
const [name = '', url = '', ttl = '', story = ''] = process.argv.slice(2);

@Injectable()
class Feed {
  @Leader('feed', { ttl, retryDelay: 100 })
  listen(signal: AbortSignal): void {
    appendFileSync(story, `${name} starts\n`);
    signal.addEventListener('abort', () => appendFileSync(story, `${name} stops\n`));
  }
}

@Module({
  imports: [
    LockModule.forRoot({ strategy: url.startsWith('redis') ? redisLock({ url }) : sqlLock({ url }) }),
  ],
  providers: [Feed],
})
class FeedServer {}

async function main(): Promise<void> {
  const app = await NestFactory.createApplicationContext(FeedServer, { logger: ['error'] });
  app.enableShutdownHooks();
  process.stdout.write('ready\n');
}

void main();
