import { randomUUID } from 'node:crypto';
import { Injectable, type ModuleMetadata } from '@nestjs/common';
import { EventEmitter2, EventEmitterModule, OnEvent } from '@nestjs/event-emitter';
import { Test, type TestingModule } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import {
  DistributedLock,
  LockEvents,
  LockModule,
  LockService,
  type LockModuleSettings,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { startPostgres, type PostgresServer } from '../support/servers/postgres-server';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

const apps: TestingModule[] = [];
const log: string[] = [];
const handled: number[] = [];

@Injectable()
class Accounts {
  work: () => Promise<unknown> = () => Promise.resolve();

  @OnEvent('changed')
  @DistributedLock('account:<0>')
  async changed(_id: unknown, number: number): Promise<void> {
    await this.work();
    handled.push(number);
  }

  @OnEvent('moved')
  @DistributedLock(['account:<0>', 'bank:<0>'])
  async moved(_id: unknown, number: number): Promise<void> {
    handled.push(number);
  }
}

async function start(
  settings: LockModuleSettings,
  imports: ModuleMetadata['imports'] = [],
): Promise<TestingModule> {
  const note = (line: string): void => void log.push(line);
  const app = await Test.createTestingModule({
    imports: [...imports, EventEmitterModule.forRoot(), LockModule.forRoot(settings)],
    providers: [Accounts],
  })
    .setLogger({ log: () => undefined, warn: note, error: note })
    .compile();
  apps.push(await app.init());
  return app;
}

const upTo = (count: number): number[] => [...Array(count).keys()];
const emitAll = (app: TestingModule, id: string, numbers: number[], name = 'changed'): Promise<unknown> =>
  Promise.all(numbers.map((number) => app.get(EventEmitter2).emitAsync(name, id, number)));
const untilLogged = (text: RegExp): Promise<void> =>
  eventually(`the log has ${text}`, () => log.some((line) => text.test(line)));

afterEach(async () => {
  await Promise.all(apps.splice(0).map((app) => app.close()));
  log.length = handled.length = 0;
});

describe('events on Redis', () => {
  let redis: RedisServer;
  const onRedis = (url = redis.url) =>
    start({ strategy: redisLock({ url }), defaults: { ttl: 1_000 }, shutdownTimeout: 0 });

  beforeAll(async () => (redis = await startRedis()));
  afterAll(() => redis.stop());

  it.each<[string, () => Promise<unknown>, RegExp, () => Promise<unknown>]>([
    [
      'is down',
      () => redis.kill(),
      /has waited .* can't be reached/,
      () => redis.restart({ keepData: false }),
    ],
    [
      'is full',
      () => redis.ask('CONFIG', 'SET', 'maxmemory', '1'),
      /^Events wait .*OOM/,
      () => redis.ask('CONFIG', 'SET', 'maxmemory', '0'),
    ],
  ])('are handled in order, 10,000 of them, after Redis %s', async (_, fail, reason, recover) => {
    const [app, id] = [await onRedis(), randomUUID()];
    await fail();
    // Thousands at once can block a busy machine until the connection counts as silent. The log would give that reason.
    const first = emitAll(app, id, upTo(10));
    await untilLogged(reason);
    const second = emitAll(app, id, upTo(10_000).slice(10));
    await recover();
    await Promise.all([first, second]);
    expect(handled).toEqual(upTo(10_000));
    expect(log.length).toBeLessThan(10);
  });

  it('log a wrong password long before they give up', async () => {
    void emitAll(await onRedis(redis.url.replace('//', '//nobody:secret@')), 'id', [0]);
    await untilLogged(/has waited .*WRONGPASS/);
    expect(log.join()).not.toContain('secret');
  });
});

describe('events on PostgreSQL', () => {
  let postgres: PostgresServer;
  const database = () => [
    TypeOrmModule.forRoot({ type: 'postgres', url: postgres.url, poolSize: 4, synchronize: true }),
  ];
  const onTypeorm = () => start({ strategy: typeormLock(), shutdownTimeout: 60_000 }, database());

  beforeAll(async () => (postgres = await startPostgres()));
  afterAll(() => postgres.stop());

  it('are handled in order after an outage, with sqlLock() and with typeormLock()', async () => {
    const both = [await start({ strategy: sqlLock({ url: postgres.url }) }), await onTypeorm()];
    await postgres.kill();
    const events = both.map((app, index) =>
      emitAll(
        app,
        randomUUID(),
        upTo(400).filter((number) => number % 2 === index),
      ),
    );
    await eventually(
      'both have failed',
      () => log.filter((line) => line.startsWith('Events wait')).length === 2,
    );
    await postgres.restart();
    await Promise.all(events);
    expect(handled.toSorted((one, other) => (one % 2) - (other % 2))).toEqual(
      upTo(400).sort((one, other) => (one % 2) - (other % 2)),
    );
  });

  it('run once each when their transaction could not begin', async () => {
    const redis = await startRedis();
    const settings = { strategy: redisLock({ url: redis.url }), transactions: typeormTransactions() };
    const app = await start({ ...settings, defaults: { transaction: true } }, database());
    await postgres.kill();
    const events = emitAll(app, randomUUID(), upTo(100));
    await untilLogged(/^Events wait/);
    await postgres.restart();
    await events;
    expect(handled.toSorted((one, other) => one - other)).toEqual(upTo(100));
    await apps.pop()?.close();
    await redis.stop();
  });

  it('leave connections for other locks while they wait with typeormLock()', async () => {
    const [app, first, second] = [await onTypeorm(), await onTypeorm(), await onTypeorm()];
    const [one, other] = [randomUUID(), randomUUID()];
    const leases = [
      await first.get(LockService).acquire(`account:${one}`),
      await second.get(LockService).acquire(`account:${other}`),
    ];
    const events = [emitAll(app, one, [0]), emitAll(app, other, [1])];
    const waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
    await eventually(
      'both wait in the database',
      async () => (await first.get(DataSource).query<unknown[]>(waiting)).length === 2,
    );
    expect(await app.get(LockService).run('free', () => 'ran', { waitTime: 15_000 })).toBe('ran');
    for (const lease of leases) await lease.release();
    await Promise.all(events);
    expect(handled.toSorted()).toEqual([0, 1]);
  });

  it('give up their transaction while a second key stays busy, and begin again', async () => {
    const [app, other, id] = [await onTypeorm(), await onTypeorm(), randomUUID()];
    const lease = await other.get(LockService).acquire(`bank:${id}`);
    const released = new Promise((resolve) => app.get(LockEvents).on('released', resolve));
    const event = emitAll(app, id, [0], 'moved');
    await released;
    await lease.release();
    await event;
    expect(handled).toEqual([0]);
  });

  it('finish their backlog at a shutdown, before the data source is destroyed', async () => {
    const app = await onTypeorm();
    app.get(Accounts).work = () => app.get(DataSource).query('SELECT pg_sleep(0.1)');
    void emitAll(app, randomUUID(), upTo(16));
    await apps.pop()?.close();
    expect(handled).toEqual(upTo(16));
  });
});
