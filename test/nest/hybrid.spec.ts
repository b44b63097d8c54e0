/** A file of its own, because an earlier application would have patched TypeORM's classes. */
import type { AddressInfo, Server } from 'node:net';
import { Controller, Inject, Module, type Provider } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { ClientProxyFactory, MessagePattern, Transport } from '@nestjs/microservices';
import { DistributedLock, LockModule, memoryLock, LockService } from 'nestjs-distributed-lock';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { firstValueFrom } from 'rxjs';
import { DataSource } from 'typeorm';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { CLIENT_NAMES, OWN } from '../support/cls/own-transactions';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const bench = new LockBench();

beforeAll(() => bench.open(anyPostgres));
afterAll(() => bench.close());

/** Runs work in a transaction of the application. The work gets a function that sends a query there. */
type Transaction = (work: (query: () => PromiseLike<unknown>) => Promise<boolean>) => PromiseLike<boolean>;

@Controller()
class Orders {
  constructor(
    private readonly locks: LockService,
    @Inject('TRANSACTION') private readonly transaction: Transaction,
  ) {}

  @MessagePattern('buy')
  async buy() {
    return await this.transaction(async (query) => {
      await this.sell();
      await query();
      return (await this.locks.inspect('stock:1')).held;
    });
  }

  @DistributedLock('stock:1')
  async sell() {}
}

/** Sends a message to an application that has started its consumers, and has run no hook. */
async function isHeldBeforeCommit(database: Provider, transaction: Transaction): Promise<boolean> {
  const providers = [database, { provide: 'TRANSACTION', useValue: transaction }];
  @Module({ imports: [LockModule.forRoot({ strategy: memoryLock() })], controllers: [Orders], providers })
  class Root {}
  const app = await NestFactory.create(Root, { abortOnError: false });
  const host = '127.0.0.1';
  const consumer = app.connectMicroservice({ transport: Transport.TCP, options: { host, port: 0 } });
  await app.startAllMicroservices();
  const { port } = consumer.unwrap<Server>().address() as AddressInfo;
  const client = ClientProxyFactory.create({ transport: Transport.TCP, options: { host, port } });
  try {
    return await firstValueFrom(client.send<boolean>('buy', 1));
  } finally {
    await client.close();
    await app.close();
  }
}

it("keeps a consumer's lock until its commit with TypeORM, before onModuleInit", async () => {
  const { dataSource } = bench;
  const transaction: Transaction = (work) =>
    dataSource.transaction((manager) => work(() => manager.query('SELECT 1')));
  expect(await isHeldBeforeCommit({ provide: DataSource, useValue: dataSource }, transaction)).toBe(true);
});

it('makes no data layer for its consumers, because a hook may still make its pool', async () => {
  const transactions = jest.fn(typeormTransactions());
  const providers = [{ provide: DataSource, useValue: bench.dataSource }];
  @Module({ imports: [LockModule.forRoot({ strategy: memoryLock(), transactions })], providers })
  class Root {}
  const app = await NestFactory.create(Root, { abortOnError: false });
  app.connectMicroservice({ transport: Transport.TCP, options: { host: '127.0.0.1', port: 0 } });
  const before = transactions.mock.calls.length;
  await app.init().finally(() => app.close());
  expect([before, transactions.mock.calls.length]).toEqual([0, 1]);
});

describe.each(CLIENT_NAMES)('with %s', (name) => {
  it("keeps a consumer's lock until its commit, before onModuleInit", async () => {
    const orm = DATA_LAYERS[name](bench.server.url);
    const transaction: Transaction = (work) =>
      OWN[name].transaction(orm.client as never, (tx) => work(() => OWN[name].raw(tx as never, 'SELECT 1')));
    try {
      expect(await isHeldBeforeCommit({ provide: 'CLIENT', useValue: orm.client }, transaction)).toBe(true);
    } finally {
      await orm.close();
    }
  });
});
