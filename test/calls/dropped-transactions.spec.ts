/** The methods of LockService that begin no transaction refuse to be asked for one. */
import { Readable } from 'node:stream';
import type { TestingModule } from '@nestjs/testing';
import { LockService, type LockModuleSettings, type LockOptions } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { from, lastValueFrom, of } from 'rxjs';
import { DataSource } from 'typeorm';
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
  locks = (await app.init()).get(LockService);
}

const CALLS = {
  observe: (options: LockOptions) => lastValueFrom(locks.observe('stock', () => of(1), options)),
  acquire: async (options: LockOptions) => (await locks.acquire('stock', options)).release(),
  tryAcquire: async (options: LockOptions) => (await locks.tryAcquire('stock', options))?.release(),
  lead: (options: LockOptions) => locks.lead('stock', () => Promise.resolve(), options),
};

const REFUSED = 'begins no transaction';

it.each(Object.entries(CALLS))('%s refuses the option transaction', async (method, call) => {
  await start();
  for (const transaction of [undefined, false, 'off']) await call({ transaction });
  for (const transaction of [true, 'true', 'reports'])
    await expect(call({ transaction })).rejects.toThrow(`.${method} ${REFUSED}, though its options`);
});

it("only observe refuses the module's default, unless it has transaction: false", async () => {
  await start({ defaults: { transaction: true } });
  for (const call of [CALLS.acquire, CALLS.tryAcquire, CALLS.lead]) await call({});
  await CALLS.observe({ transaction: false });
  await expect(CALLS.observe({})).rejects.toThrow(/observe .* module's defaults .* pass transaction: false/);
});

it.each([CALLS.acquire, CALLS.tryAcquire])('takes the option where there is a transaction', async (call) => {
  await start({ strategies: { row: typeormLock() } });
  await expect(call({ strategy: 'row', transaction: true })).resolves.toBeUndefined();
  await expect(
    locks.run('order', () => call({ transaction: true }), { transaction: true }),
  ).resolves.toBeUndefined();
});

it.each([{ transaction: true }, { strategy: 'row' }])('observe joins a caller with %j', async (options) => {
  await start({ strategies: { row: typeormLock() }, defaults: { transaction: true } });
  const transactionId = () => app.get(DataSource).query<unknown>('SELECT txid_current()');
  const work = async () => [
    await transactionId(),
    await lastValueFrom(locks.observe('stock', () => from(transactionId()))),
  ];
  const [outer, inner] = await locks.run('order', work, options);
  expect(inner).toEqual(outer);
});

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
])('observe is refused inside %s', async (_, call) => {
  await start();
  await expect(call()).rejects.toThrow(REFUSED);
});

it('refuses an Observable, and offers streams only without a transaction', async () => {
  await start();
  await expect(locks.run('stock', () => of(1), { transaction: true })).rejects.toThrow(
    /method itself has run.* Without a transaction, a stream can be locked/,
  );
});

it('refuses a generator, and rolls back what its method has written', async () => {
  await start();
  const source = app.get(DataSource);
  await source.query('CREATE TABLE exported (id int)');
  const work = async () => {
    await source.query('INSERT INTO exported VALUES (1)');
    return (function* () {
      yield 'row';
    })();
  };
  await expect(locks.run('stock', work, { transaction: true })).rejects.toThrow('returned a generator');
  expect(await source.query('SELECT * FROM exported')).toEqual([]);
});

it.each([
  ['a finished stream', () => Readable.from(['a,b'])],
  ['a page that can fetch more pages', () => ({ data: [1], async *[Symbol.asyncIterator]() {} })],
  ['the values of a map', () => new Map([[1, 2]]).values()],
])('returns %s', async (_, make) => {
  await start();
  const result = make();
  expect(await locks.run('stock', () => result)).toBe(result);
});
