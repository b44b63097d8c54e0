/** The warning of an HTTP request that a locked call sends while its writes are uncommitted. */
import { channel } from 'node:diagnostics_channel';
import { once } from 'node:events';
import { createServer, request } from 'node:http';
import type { AddressInfo } from 'node:net';
import { Logger } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  afterCommit,
  DistributedLock,
  LockModule,
  LockService,
  outsideLocks,
  type LockModuleOptions,
} from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { replaceLocks } from 'nestjs-distributed-lock/testing';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { Order } from '../support/typeorm/stock.entity';

const bench = new LockBench();
const bank = createServer((_, response) => response.end());
const modules: TestingModule[] = [];
let address: string;
let warn: jest.SpyInstance<void, [unknown]>;

beforeAll(async () => {
  await Promise.all([bench.open(anyPostgres), once(bank.listen(0, '127.0.0.1'), 'listening')]);
  address = `http://127.0.0.1:${(bank.address() as AddressInfo).port}/accounts/secret?token=secret`;
});
beforeEach(() => (warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation()));
afterEach(async () => {
  for (const module of modules.splice(0)) await module.close();
  warn.mockRestore();
});
afterAll(() => (bank.close().closeAllConnections(), bench.close()));

type Work = () => Promise<unknown>;

class Payouts {
  @DistributedLock('wallet:1')
  async withdraw(work: Work): Promise<void> {
    await work();
  }
}

const ROW_LOCK = { strategy: typeormLock() };
const fenced = (transaction: boolean): LockModuleOptions => ({
  strategy: sqlLock({ dataSource: 'default' }),
  transactions: typeormTransactions(),
  defaults: { transaction },
});

async function start(options: LockModuleOptions = ROW_LOCK, isReplaced = false) {
  const providers = [Payouts, { provide: DataSource, useValue: bench.dataSource }];
  const builder = Test.createTestingModule({ imports: [LockModule.forRoot(options)], providers });
  if (isReplaced) replaceLocks(builder);
  const module = await (await builder.compile()).init();
  modules.push(module);
  return {
    module,
    locks: module.get(LockService),
    withdraw: (work: Work) => module.get(Payouts).withdraw(work),
  };
}

const debit = () => bench.dataSource.manager.insert(Order, { buyer: 'ann' });
const send = async (method = 'POST') => (await fetch(address, { method })).text();
const sendByHttp = () =>
  new Promise((done) => request(address, { method: 'POST' }, (answer) => done(answer.resume())).end());
const payOut = () => debit().then(() => send());
const warnings = () =>
  warn.mock.calls.map(([line]) => String(line)).filter((line) => line.includes('uncommitted'));

describe('a request after a write', () => {
  it.each<[string, Work]>([
    ...['POST', 'PUT', 'PATCH', 'DELETE'].map((method): [string, Work] => [method, () => send(method)]),
    ['POST', sendByHttp],
  ])('is logged once, with only its host: %s', async (method, pay) => {
    const { withdraw } = await start();
    for (let count = 0; count < 2; count += 1) await withdraw(() => debit().then(pay));
    expect(warnings()).toEqual([
      expect.stringContaining(`Payouts.withdraw sent ${method} to 127.0.0.1 while`),
    ]);
    expect(warnings()[0]).not.toContain('secret');
  });

  it('names the call that has begun the transaction, wherever the write and the request are', async () => {
    const { withdraw, locks } = await start();
    await withdraw(async () => {
      await bench.dataSource.transaction(debit);
      await locks.run('bank:1', () => send());
    });
    expect(warnings()).toEqual([expect.stringMatching(/^Payouts\.withdraw sent/)]);
  });

  it('gets no advice that typeormLock() refuses', async () => {
    await (await start()).withdraw(payOut);
    expect(warnings()).toEqual([
      expect.stringMatching(/sqlLock\(\).* stop all servers.*#change-the-strategy/),
    ]);
    expect(warnings()[0]).not.toContain('transaction: false');
  });

  it('gets the advice transaction: false with another strategy, which ends the warning', async () => {
    await (await start(fenced(false))).withdraw(payOut);
    expect(warnings()).toEqual([]);
    await (await start(fenced(true))).withdraw(payOut);
    expect(warnings()).toEqual([expect.stringContaining('give the lock transaction: false')]);
  });

  it('is logged for five hosts of a method at most', async () => {
    const requests = channel('http.client.request.created');
    await (
      await start()
    ).withdraw(async () => {
      await debit();
      for (const host of 'abcdefg') requests.publish({ request: { method: 'POST', host } });
    });
    expect(
      warnings()
        .map((line) => /to (\w) while/.exec(line)?.[1])
        .join(''),
    ).toBe('abcde');
  });

  it('is sent although the logger throws', async () => {
    const { withdraw } = await start();
    warn.mockImplementation(() => {
      throw new Error('The disk is full.');
    });
    await withdraw(payOut);
    expect(warnings()).toHaveLength(1);
  });
});

it.each<[string, Work]>([
  ['a GET', () => debit().then(() => send('GET'))],
  [
    'a request before the first write',
    () =>
      bench.dataSource.manager
        .count(Order)
        .then(() => send())
        .then(debit),
  ],
  ['a request in outsideLocks()', () => debit().then(() => outsideLocks(() => send()))],
  [
    'a request after a write that was rolled back',
    () =>
      bench.dataSource
        .transaction(() => debit().then(() => Promise.reject(new Error('no'))))
        .catch(() => send()),
  ],
])('%s is not logged', async (_, work) => {
  await (await start()).withdraw(work);
  expect(warnings()).toEqual([]);
});

it('a request in afterCommit() is not logged', async () => {
  const sent = Promise.withResolvers<unknown>();
  await (await start()).withdraw(() => debit().then(() => afterCommit(() => sent.resolve(send()))));
  await sent.promise;
  expect(warnings()).toEqual([]);
});

it('integrations: { requests: false } turns the warning off, also beside another application', async () => {
  await start();
  await (await start({ ...ROW_LOCK, integrations: { requests: false } })).withdraw(payOut);
  expect(warnings()).toEqual([]);
});

it('a closed application no longer listens', async () => {
  await (await start()).module.close();
  modules.length = 0;
  expect(channel('undici:request:create').hasSubscribers).toBe(false);
});

describe('defaults: { transaction: false }', () => {
  const isIdle = () => warn.mock.calls.some(([line]) => String(line).includes('false } has no effect'));
  const defaults = { transaction: false };

  it.each([false, true])(
    'is logged if typeormLock() is the only strategy, and replaced: %s',
    async (isReplaced) => {
      await start({ ...ROW_LOCK, defaults }, isReplaced);
      expect(isIdle()).toBe(true);
    },
  );

  it('is not logged if another strategy can use it', async () => {
    await start({ ...ROW_LOCK, strategies: { jobs: sqlLock({ dataSource: 'default' }) }, defaults });
    await start(fenced(false));
    await start(ROW_LOCK);
    expect(isIdle()).toBe(false);
  });
});
