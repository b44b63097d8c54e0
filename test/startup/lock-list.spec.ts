/** The startup lists each lock, with what its decorator doesn't show. */
import { ConsoleLogger, Controller, Post, UseInterceptors, type ModuleMetadata } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  DistributedLock,
  DistributedLockInterceptor,
  ExclusiveJob,
  Leader,
  LockModule,
  memoryLock,
  type LockModuleSettings,
} from 'nestjs-distributed-lock';
import { replaceLocks } from 'nestjs-distributed-lock/testing';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { printed } from '../support/printed';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { Order, Stock } from '../support/typeorm/stock.entity';

let bench: LockBench;
let app: TestingModule;

beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
afterEach(() => app.close());
afterAll(() => bench.close());

async function linesOf(settings: LockModuleSettings, { providers = [], controllers }: ModuleMetadata) {
  app = await Test.createTestingModule({
    imports: [LockModule.forRoot(settings)],
    providers: [...providers, { provide: DataSource, useValue: bench.dataSource }],
    controllers,
  }).compile();
  app.useLogger(new ConsoleLogger({ colors: false }));
  await app.init();
  return printed().match(/(?<=LOG \[DistributedLock\] )(?:Locked |\w+ locks ).*/g);
}

class Sales {
  @DistributedLock('stock:<id>')
  async sell(id: number): Promise<number> {
    return id;
  }

  @DistributedLock('products:<id>')
  async rate(id: number): Promise<number> {
    return id;
  }

  @DistributedLock(['stock:<id>', 'order:<id>', 'cart:<id>'])
  async order(id: number): Promise<number> {
    return id;
  }

  @DistributedLock((ids: number[]) => ids.map((id) => `stock:${id}`))
  async checkOut(_ids: number[]): Promise<void> {}
}

it('names the row that each key of typeormLock() locks, so that a misspelt key shows', async () => {
  const strategy = typeormLock({ resources: { stock: Stock, order: { entity: Order } } });
  expect(await linesOf({ strategy }, { providers: [Sales] })).toEqual([
    'typeormLock locks across all servers',
    'Locked Sales.sell {stock:<id>}: typeormLock, row of Stock, transaction',
    'Locked Sales.rate {products:<id>}: typeormLock, no row, transaction',
    'Locked Sales.order {stock:<id>, order:<id>, cart:<id>}: typeormLock, row of Stock, row of Order, no row for cart:<id>, transaction',
    'Locked Sales.checkOut {key function}: typeormLock, row depends on the key, transaction',
  ]);
});

it('says which locks of a data layer have a transaction, and lists a method with two locks once', async () => {
  class Wallets {
    @DistributedLock('wallet:1')
    async pay(): Promise<void> {}

    @DistributedLock('mail', { transaction: false })
    @DistributedLock('mail:1', { transaction: 'default' })
    async mail(): Promise<void> {}
  }
  const settings = {
    strategy: memoryLock(),
    transactions: typeormTransactions(),
    defaults: { transaction: true },
  };
  expect(
    await linesOf(settings, { providers: [Wallets, { provide: 'ALIAS', useExisting: Wallets }] }),
  ).toEqual([
    'memoryLock locks in this process only',
    'Locked Wallets.pay {wallet:1}: memoryLock, transaction',
    'Locked Wallets.mail {mail}: memoryLock, no transaction; {mail:1}: memoryLock, transaction on "default"',
  ]);
});

it('lists the locks of an override before those of the method that it calls', async () => {
  class Retail extends Sales {
    @DistributedLock('shop:1')
    @DistributedLock('till:1')
    override async sell(id: number): Promise<number> {
      return super.sell(id);
    }
  }
  expect(await linesOf({ strategy: memoryLock() }, { providers: [Retail] })).toContainEqual(
    expect.stringMatching(/Retail.sell \{shop:1\}.*\{till:1\}.*\{stock:<id>\}/),
  );
});

it('lists no lock under a test double, which knows neither rows nor transactions', async () => {
  const builder = Test.createTestingModule({
    imports: [LockModule.forRoot({ strategy: typeormLock() })],
    providers: [Sales, { provide: DataSource, useValue: bench.dataSource }],
  });
  replaceLocks(builder);
  app = await builder.compile();
  app.useLogger(new ConsoleLogger({ colors: false }));
  await app.init();
  expect(printed()).toContain('TestLocks locks');
  expect(printed()).not.toContain('Locked ');
});

it('lists routes, jobs and leaders, each with the strategy that its key chooses', async () => {
  @Controller()
  class Routes {
    @Post(':id')
    @UseInterceptors(DistributedLockInterceptor.of('stock:<params.id>'))
    sell(): void {}
  }
  @Controller('carts')
  @UseInterceptors(DistributedLockInterceptor.of('cart:<params.id>'))
  class Carts {
    @Post(':id')
    fill(): void {}

    helper(): void {}
  }
  class Work {
    readonly region = 'eu';

    @ExclusiveJob('job:report')
    async report(): Promise<void> {}

    @Leader('job:feed:<this.region>')
    async feed(): Promise<void> {}

    @DistributedLock((key: string) => key)
    async any(_key: string): Promise<void> {}
  }
  const settings = {
    strategy: typeormLock({ resources: { stock: Stock } }),
    strategies: { jobs: memoryLock({ resources: ['job'] }) },
  };
  expect(await linesOf(settings, { providers: [Work], controllers: [Routes, Carts] })).toEqual([
    'typeormLock locks across all servers; memoryLock "jobs" locks in this process only',
    'Locked Work.report {job:report}: memoryLock "jobs", no transaction',
    'Locked Work.any {key function}: typeormLock or memoryLock "jobs", row depends on the key, transaction depends on the key',
    'Locked Routes.sell {stock:<params.id>}: typeormLock, row of Stock, transaction',
    'Locked Carts.fill {cart:<params.id>}: typeormLock, no row, transaction',
    'Locked Work.feed {job:feed:eu}: memoryLock "jobs", no transaction',
  ]);
});
