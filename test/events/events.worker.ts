import { appendFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { Controller, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Ctx, EventPattern, Payload, type RmqContext, Transport } from '@nestjs/microservices';
import type { Channel, Message } from 'amqplib';
import { DistributedLock, LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';

/** A consumer of RabbitMQ. Its argument is this object as JSON. */
export interface ConsumerSettings {
  readonly rabbitmq: string;
  readonly redis: string;
  readonly queue: string;
  /** A file to which it adds `begins <number>`, `ends <number>` and its log. */
  readonly story: string;
  readonly acknowledgement: 'automatic' | 'manual';
  /** What SIGTERM leads to. */
  readonly closing: 'shutdown hooks' | 'app.close()';
}

const { rabbitmq, redis, queue, story, acknowledgement, closing } = JSON.parse(
  process.argv[2] ?? '',
) as ConsumerSettings;
const tell = (line: unknown): void => appendFileSync(story, `${String(line)}\n`);

@Controller()
class Accounts {
  @EventPattern<string>('changed')
  @DistributedLock('account:7')
  async changed(@Payload() number: number, @Ctx() context: RmqContext): Promise<void> {
    tell(`begins ${number}`);
    await sleep(100);
    tell(`ends ${number}`);
    if (acknowledgement === 'manual')
      (context.getChannelRef() as Channel).ack(context.getMessage() as Message);
  }
}

@Module({
  imports: [
    LockModule.forRoot({
      strategy: redisLock({ url: redis, prefix: `${queue}:` }),
      defaults: { ttl: 3_000 },
    }),
  ],
  controllers: [Accounts],
})
class Consumer {}

async function main(): Promise<void> {
  const app = await NestFactory.createMicroservice(Consumer, {
    transport: Transport.RMQ,
    options: {
      urls: [rabbitmq],
      queue,
      ...(acknowledgement === 'manual' && { noAck: false, prefetchCount: 5 }),
    },
    logger: { log: () => undefined, warn: tell, error: tell },
  });
  if (closing === 'shutdown hooks') app.enableShutdownHooks();
  else process.once('SIGTERM', () => void app.close().then(() => process.exit()));
  await app.listen();
}

void main();
