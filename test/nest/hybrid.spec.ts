/** A file of its own, because an earlier application would have patched TypeORM's classes. */
import type { AddressInfo, Server } from 'node:net';
import { Controller, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { ClientProxyFactory, MessagePattern, Transport } from '@nestjs/microservices';
import { DistributedLock, LockModule, memoryLock, LockService } from 'nestjs-distributed-lock';
import { firstValueFrom } from 'rxjs';
import { DataSource } from 'typeorm';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const bench = new LockBench();

beforeAll(() => bench.open(anyPostgres));
afterAll(() => bench.close());

@Controller()
class Orders {
  constructor(private readonly locks: LockService) {}

  @MessagePattern('buy')
  buy() {
    return bench.dataSource.transaction(async (manager) => {
      await this.sell();
      await manager.query('SELECT 1');
      return (await this.locks.inspect('stock:1')).held;
    });
  }

  @DistributedLock('stock:1')
  async sell() {}
}

it("keeps a consumer's lock until its commit, before onModuleInit", async () => {
  const providers = [{ provide: DataSource, useValue: bench.dataSource }];
  @Module({ imports: [LockModule.forRoot({ strategy: memoryLock() })], controllers: [Orders], providers })
  class Root {}
  const app = await NestFactory.create(Root, { abortOnError: false });
  const host = '127.0.0.1';
  const consumer = app.connectMicroservice({ transport: Transport.TCP, options: { host, port: 0 } });
  await app.startAllMicroservices();
  const { port } = consumer.unwrap<Server>().address() as AddressInfo;
  const client = ClientProxyFactory.create({ transport: Transport.TCP, options: { host, port } });
  try {
    expect(await firstValueFrom(client.send('buy', 1))).toBe(true);
  } finally {
    await client.close();
    await app.close();
  }
});
