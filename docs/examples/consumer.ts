import type { INestMicroservice, Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Transport, type MicroserviceOptions } from '@nestjs/microservices';

export async function consume(module: Type, url: string): Promise<INestMicroservice> {
  const app = await NestFactory.createMicroservice<MicroserviceOptions>(module, {
    transport: Transport.RMQ,
    options: { urls: [url], queue: 'deposits', noAck: false, prefetchCount: 5 },
  });
  process.once('SIGTERM', () => void app.close());
  await app.listen();
  return app;
}
