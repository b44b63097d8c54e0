import { Logger } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import { afterCommit, DistributedLock, LockModule, memoryLock, outsideLocks } from 'nestjs-distributed-lock';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { eventually } from '../support/eventually';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';

let server: SharedServer;
beforeAll(async () => (server = await sharedPostgres()));
afterAll(() => server.stop());

class Orders {
  sent = 0;

  @DistributedLock('job')
  async quiet(work: () => Promise<unknown>) {
    await work();
  }

  @DistributedLock('job')
  async nightly(work: () => Promise<unknown>) {
    await work();
  }

  @DistributedLock('order', { transaction: true })
  async place(mails: number, more?: () => Promise<unknown>) {
    for (let mail = 0; mail < mails; mail++) afterCommit(() => this.sent++);
    await more?.();
  }
}

async function warningsOf(mails: number, program: (orders: Orders) => Promise<unknown>) {
  const imports = [
    TypeOrmModule.forRoot({ type: 'postgres', url: server.url }),
    LockModule.forRoot({
      strategy: memoryLock(),
      transactions: typeormTransactions(),
      defaults: { transaction: false },
    }),
  ];
  const app = await (await Test.createTestingModule({ imports, providers: [Orders] }).compile()).init();
  const warn = jest.spyOn(Logger.prototype, 'warn');
  try {
    await program(app.get(Orders));
    await eventually('all mails are sent', () => app.get(Orders).sent === mails);
    return warn.mock.calls.map(([line]) => String(line)).filter((line) => line.includes('afterCommit()'));
  } finally {
    warn.mockRestore();
    await app.close();
  }
}

async function times(count: number, step: () => Promise<unknown>) {
  for (let done = 0; done < count; done++) await step();
}

it('warns once per method when 1,000 callbacks wait and another comes', async () => {
  const warnings = await warningsOf(3_000, (orders) =>
    times(2, () => orders.nightly(() => times(3, () => orders.place(500)))),
  );
  expect(warnings).toEqual([expect.stringMatching(/^1000 afterCommit.* until Orders.nightly ends/)]);
});

const refuse = () => Promise.reject(new Error('refused'));

it.each<[string, number, (orders: Orders) => Promise<unknown>]>([
  ['999 before the last step', 1_998, (orders) => times(2, () => orders.place(999))],
  ['one transaction', 1_500, (orders) => orders.place(0, () => times(3, () => orders.place(500)))],
  ['steps that are rolled back', 0, (orders) => times(3, () => orders.place(500, refuse).catch(String))],
  ['steps in outsideLocks()', 1_500, (orders) => times(3, () => outsideLocks(() => orders.place(500)))],
])('gives no warning of waiting callbacks with %s', async (_what, mails, job) => {
  expect(await warningsOf(mails, (orders) => orders.quiet(() => job(orders)))).toEqual([]);
});
