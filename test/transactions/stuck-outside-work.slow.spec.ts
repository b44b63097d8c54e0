/** A method that awaits `outsideLocks()` for its own row is named in the log. */
import { setTimeout as sleep } from 'node:timers/promises';
import { ConsoleLogger, Injectable } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { DistributedLock, LockModule, memoryLock, outsideLocks } from 'nestjs-distributed-lock';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';

const end = gate();
const started: Promise<unknown>[] = [];

@Injectable()
class Payments {
  constructor(private readonly dataSource: DataSource) {}

  @DistributedLock('stock:1', { transaction: true, waitTime: 0 })
  async hangs(): Promise<void> {
    await this.write(1);
    await Promise.race([this.outside(() => this.write(1)), end.passed]);
  }

  @DistributedLock('stock:2')
  async hangsInOwnTransaction(): Promise<void> {
    await Promise.race([
      this.outside(() => this.dataSource.transaction((m) => this.write(2, m))),
      end.passed,
    ]);
  }

  @DistributedLock('stock:3', { transaction: true })
  async isSlowAfterIt(): Promise<void> {
    await this.outside(() => this.write(3));
    await end.passed;
  }

  @DistributedLock('stock:4', { transaction: true })
  async worksOn(): Promise<void> {
    await this.write(4);
    void this.outside(() => this.write(4));
    while (await Promise.race([sleep(100, true), end.passed])) await this.write(4);
  }

  @DistributedLock('stock:5', { transaction: true })
  async returns(): Promise<void> {
    await Promise.race([this.outside(() => this.write(4)), sleep(100)]);
  }

  write(id: number, manager = this.dataSource.manager): Promise<unknown> {
    return manager.increment(Stock, { id }, 'quantity', 1);
  }

  private outside(work: () => Promise<unknown>): Promise<unknown> {
    const result = outsideLocks(work);
    started.push(result);
    return result;
  }
}

it('names only the methods whose transaction and outside query both stand still', async () => {
  const bench = await LockBench.open(anyPostgres);
  const dataSource = await bench.openDataSource({ poolSize: 20 });
  await dataSource.manager.insert(
    Stock,
    [1, 2, 3, 4].map((id) => ({ id, sku: `${id}`, quantity: 0 })),
  );
  const app = await Test.createTestingModule({
    imports: [
      LockModule.forRoot({
        strategy: memoryLock(),
        transactions: typeormTransactions(),
        defaults: { transaction: false },
      }),
    ],
    providers: [Payments, { provide: DataSource, useValue: dataSource }],
  }).compile();
  app.useLogger(new ConsoleLogger());
  const payments = (await app.init()).get(Payments);
  const named = (): string[] => printed().match(/Payments\.\w+(?= has a query in outsideLocks)/g) ?? [];
  const calls = [payments.isSlowAfterIt(), payments.worksOn()];
  try {
    await eventually('the harmless work has begun', () => started.length === 2);
    await payments.returns();
    calls.push(
      payments.hangs(),
      dataSource.transaction((manager) =>
        payments.write(2, manager).then(() => payments.hangsInOwnTransaction()),
      ),
    );
    await eventually('both are named', () => named().length >= 2);
    await sleep(1_500);
    expect(named().sort()).toEqual(['Payments.hangs', 'Payments.hangsInOwnTransaction']);
    expect(printed()).toMatch(
      /start the query with afterCommit\(.* after the locked call.* a key prefix that is not in its resources/,
    );
  } finally {
    end.open();
    await Promise.allSettled([...calls, ...started]);
    await app.close();
    await bench.close();
  }
});
