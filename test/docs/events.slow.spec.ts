import { Logger, Module, type INestMicroservice, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { EventEmitter2 } from '@nestjs/event-emitter';
import { connect, type Channel } from 'amqplib';
import { LockModule, memoryLock, LockService, type LockModuleOptions } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { InstallDistributedLock1798156800000, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { startRabbitmq } from '../support/servers/rabbitmq-server';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres } from '../support/servers/shared-server';
import { metadataOf, tablesOf } from './additions';
import { BadDay, FAULTS } from './bad-day';
import { withoutWaitTimes } from './without-wait-times';
import { loaderOf } from './page';

const PAGE = 'docs/guides/events.md';
const DEPOSITS = 200;

function sendDeposit(channel: Channel, id: number | string): void {
  const event = { pattern: 'deposited', data: { id, account: 7, amount: 1 } };
  channel.sendToQueue('deposits', Buffer.from(JSON.stringify(event)));
}

describe('the page about events', () => {
  const load = loaderOf(PAGE, {}, withoutWaitTimes);
  const consume = load('./consumer')['consume'] as (module: Type, url: string) => Promise<INestMicroservice>;

  beforeAll(() => void Logger.overrideLogger(false));

  async function setUp(redis: string, postgres: string, defaults: LockModuleOptions['defaults'] = {}) {
    const dataSource = await new DataSource({
      type: 'postgres',
      url: postgres,
      migrations: [InstallDistributedLock1798156800000],
      migrationsRun: true,
    }).initialize();
    for (const sql of tablesOf(PAGE)) await dataSource.query(sql);
    const balances = async (): Promise<number[]> =>
      (await dataSource.query<{ balance: number }[]>('SELECT balance FROM booking ORDER BY position')).map(
        ({ balance }) => balance,
      );
    const { controllers, providers: all } = metadataOf(PAGE, load);
    // A gateway would open a port. `recipes.slow.spec.ts` runs it.
    const providers = all.filter(({ name }) => name !== 'RoomsGateway');

    @Module({
      imports: [
        LockModule.forRoot({
          strategy: redisLock({ url: redis }),
          transactions: typeormTransactions(),
          defaults: { transaction: false, waitTime: '1m', ...defaults },
        }),
      ],
      controllers,
      providers: [{ provide: DataSource, useValue: dataSource }, ...providers],
    })
    class App {}
    return { App, dataSource, balances };
  }

  it('lets the events of one customer take turns', async () => {
    const imports = [LockModule.forRoot({ strategy: memoryLock() }), ...metadataOf(PAGE, load).imports];
    const app = await NestFactory.createApplicationContext(
      { module: class {}, imports },
      { abortOnError: false },
    );
    const log = jest.spyOn(Logger, 'log');
    const lease = await app.get(LockService).acquire('total:7');
    const first = app.get(EventEmitter2).emitAsync('order.paid', { customer: 7 });
    await app.get(EventEmitter2).emitAsync('order.paid', { customer: 8 });
    await lease.release();
    await first;
    await app.close();
    expect(log.mock.calls).toEqual([['Your work for 8'], ['Your work for 7']]);
  });

  it('keeps the balance after a lost lock, and with an amount as text', async () => {
    const [redis, postgres] = [await startRedis(), await sharedPostgres()];
    const { App, dataSource, balances } = await setUp(redis.url, postgres.url);
    const app = await NestFactory.createApplicationContext(App, { abortOnError: false });
    const deposits = app.get(
      load('./deposits.service')['DepositsService'] as Type<{ book(deposit: object): Promise<void> }>,
    );
    const book = (id: string, amount: unknown) => deposits.book({ id, account: 7, amount });
    const [read, resume] = [gate(), gate()];
    jest.spyOn(dataSource, 'query').mockImplementationOnce(async (sql, values) => {
      const rows: unknown = await dataSource.query(sql, values);
      read.open();
      return resume.passed.then(() => rows);
    });
    const redelivered = book('paused', 1).catch(() => book('paused', 1));
    await read.passed;
    await app.get(LockService).forceRelease('account:7');
    await book('next', 100);
    resume.open();
    await redelivered;
    await book('text', '50');
    const stored = await balances();

    await app.close();
    await dataSource.destroy();
    await Promise.all([redis.stop(), postgres.stop()]);
    expect(stored).toEqual([100, 101, 151]);
  });

  let broker: ReturnType<typeof startRabbitmq> | undefined;
  afterAll(() => broker?.then((server) => server.stop(), String));

  it('books a deposit once after each fault, and then acknowledges it', async () => {
    const rabbitmq = await (broker ??= startRabbitmq());
    const [redis, postgres] = [await startRedis(), await sharedPostgres()];
    const badDay = await BadDay.open(postgres.url);
    const { App, dataSource, balances } = await setUp(redis.url, badDay.url, { waitTime: 0 });
    const app = await consume(App, rabbitmq.url);
    const connection = await connect(rabbitmq.url);
    const channel = await connection.createChannel();
    const [acks, nacks] = (['ack', 'nack'] as const).map((method) =>
      jest.spyOn(Object.getPrototypeOf(channel) as Channel, method),
    );
    const victim = { locks: app.get(LockService), key: 'account:7', write: /INSERT INTO booking/ };

    for (const [done, fault] of FAULTS.entries()) {
      nacks.mockClear();
      await badDay.provoke(fault, victim, async () => {
        sendDeposit(channel, fault);
        await eventually('the event is given back', () => nacks.mock.calls.length > 0);
      });
      await eventually('it is acknowledged', () => acks.mock.calls.length > done);
    }
    const stored = await balances();

    await app.close();
    await channel.deleteQueue('deposits');
    await Promise.all([connection.close(), dataSource.destroy()]);
    await badDay.close();
    await Promise.all([redis.stop(), postgres.stop()]);
    expect(stored).toEqual([1, 2, 3]);
  });

  it('books each deposit once, through a shutdown and an outage', async () => {
    const rabbitmq = await (broker ??= startRabbitmq());
    const [redis, postgres] = [await startRedis(), await sharedPostgres()];
    const { App, dataSource, balances } = await setUp(redis.url, postgres.url, { ttl: 1_000 });
    const first = await consume(App, rabbitmq.url);
    const terminateFirst = process.listeners('SIGTERM').at(-1);
    const second = await consume(App, rabbitmq.url);
    const connection = await connect(rabbitmq.url);
    const channel = await connection.createChannel();
    const send = (id: number) => sendDeposit(channel, id);
    const ids = Array.from({ length: DEPOSITS }, (_, index) => index + 1);

    ids.slice(0, DEPOSITS / 2).forEach(send);
    await eventually('one is booked', async () => (await balances()).length > 0);
    terminateFirst?.('SIGTERM');
    await eventually('half are booked', async () => (await balances()).length === DEPOSITS / 2);
    await redis.kill();
    ids.forEach(send);
    await eventually(
      'the rest stays in the broker',
      async () => (await channel.checkQueue('deposits')).messageCount >= DEPOSITS - 5,
    );
    await redis.restart({ keepData: false });
    await eventually('all are booked', async () => (await balances()).length === DEPOSITS);
    expect(await balances()).toEqual(ids);
    expect((await channel.checkQueue('deposits')).consumerCount).toBe(1);

    await Promise.all([first.close(), second.close()]);
    await channel.deleteQueue('deposits');
    await Promise.all([connection.close(), dataSource.destroy()]);
    await Promise.all([redis.stop(), postgres.stop()]);
  });
});
