/** The methods of LockService that begin no transaction say so if they are asked for one. */
import { ConsoleLogger } from '@nestjs/common';
import type { TestingModule } from '@nestjs/testing';
import { LockService, type LockModuleSettings, type LockOptions } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { from, lastValueFrom, of } from 'rxjs';
import { DataSource } from 'typeorm';
import { printed } from '../support/printed';
import { compileWithDataSource } from '../support/typeorm/application';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

let bench: LockBench;
let app: TestingModule;
let locks: LockService;

beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
afterAll(() => bench.close());
afterEach(() => app.close());

async function start(settings: LockModuleSettings = {}): Promise<void> {
  const strategy = sqlLock({ url: bench.server.url });
  const all = { strategy, transactions: typeormTransactions(), ...settings };
  app = await compileWithDataSource(await bench.openDataSource(), all);
  app.useLogger(new ConsoleLogger());
  locks = (await app.init()).get(LockService);
}

const CALLS = {
  observe: (options: LockOptions) => lastValueFrom(locks.observe('stock', () => of(1), options)),
  acquire: async (options: LockOptions) => (await locks.acquire('stock', options)).release(),
  tryAcquire: async (options: LockOptions) => (await locks.tryAcquire('stock', options))?.release(),
  lead: (options: LockOptions) => locks.lead('stock', () => Promise.resolve(), options),
};

const warnings = (): readonly string[] => printed().match(/LockService\.\w+ begins no transaction.*/g) ?? [];

it.each(Object.entries(CALLS))('%s warns once of its option transaction', async (method, call) => {
  await start();
  for (const transaction of [undefined, false, 'off']) await call({ transaction });
  expect(warnings()).toEqual([]);
  for (const transaction of [true, 'true', 'reports']) await call({ transaction });
  expect(warnings()).toEqual([
    expect.stringContaining(`.${method} begins no transaction, though its options`),
  ]);
});

it("only observe warns of the module's default, unless it has transaction: false", async () => {
  await start({ defaults: { transaction: true } });
  for (const call of [CALLS.acquire, CALLS.tryAcquire, CALLS.lead]) await call({});
  await lastValueFrom(locks.observe('stock', () => of(1), { transaction: false, waitTime: '1m' }));
  await locks.run('stock', () => 1);
  expect(warnings()).toEqual([]);
  await CALLS.observe({});
  expect(warnings()).toEqual([
    expect.stringMatching(/observe .* module's defaults .* pass transaction: false/),
  ]);
});

it('warns of no lock of typeormLock(), which is a transaction', async () => {
  await start({ strategies: { row: typeormLock() }, defaults: { transaction: true } });
  for (const call of [CALLS.observe, CALLS.acquire, CALLS.tryAcquire])
    await call({ strategy: 'row', transaction: true });
  expect(warnings()).toEqual([]);
  await CALLS.observe({});
  expect(warnings()).toHaveLength(1);
});

it.each([{ transaction: true }, { strategy: 'row', transaction: false }])(
  'observe joins a caller with %j, without a warning',
  async (options) => {
    await start({ strategies: { row: typeormLock() }, defaults: { transaction: true } });
    const transactionId = () => app.get(DataSource).query<unknown>('SELECT txid_current()');
    const work = async () => [
      await transactionId(),
      await lastValueFrom(locks.observe('stock', () => from(transactionId()))),
    ];
    const [outer, inner] = await locks.run('order', work, options);
    expect(inner).toEqual(outer);
    expect(warnings()).toEqual([]);
  },
);

it.each<[string, () => Promise<unknown>]>([
  ['a call without a transaction', () => locks.run('order', () => CALLS.observe({ transaction: true }))],
  [
    'a call with another data source',
    () => locks.run('order', () => CALLS.observe({ transaction: 'reports' }), { transaction: true }),
  ],
  [
    'a transaction without a fence',
    () => app.get(DataSource).transaction(() => CALLS.observe({ transaction: true })),
  ],
])('observe warns inside %s', async (_, call) => {
  await start();
  await call();
  expect(warnings()).toHaveLength(1);
});

it('refuses an Observable with advice that keeps the transaction', async () => {
  await start();
  await expect(locks.run('stock', () => of(1), { transaction: true })).rejects.toThrow(
    /method itself has run.* DistributedLockInterceptor\.of\(\).*\.observe, which ignores the option transaction.* half its writes/,
  );
});
