import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { once } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import { EntitySchema as MikroSchema, MikroORM, RequestContext } from '@mikro-orm/core';
import { PostgreSqlDriver } from '@mikro-orm/postgresql';
import { Injectable, type ModuleMetadata } from '@nestjs/common';
import { WsAdapter } from '@nestjs/platform-ws';
import { Cron, ScheduleModule } from '@nestjs/schedule';
import { Test } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import { WebSocketGateway } from '@nestjs/websockets';
import {
  createLocks,
  DistributedLock,
  ExclusiveJob,
  LockModule,
  LockService,
  memoryLock,
} from 'nestjs-distributed-lock';
import { LockTableSchema, mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { fireTick } from 'nestjs-distributed-lock/testing';
import { SpeedUpDistributedLockCommits1798416000000, typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource, EntitySchema, QueryFailedError } from 'typeorm';
import { WebSocket } from 'ws';
import { type DatabaseScenes, inApplication, type SceneDatabase, type Scenes } from '../scene';

async function until(what: string, condition: () => Promise<boolean>): Promise<void> {
  const end = Date.now() + 60_000;
  while (!(await condition())) {
    assert.ok(Date.now() < end, `Waited in vain: ${what}.`);
    await sleep(10);
  }
}

const Crate = new EntitySchema<{ id: number; quantity: number }>({
  name: 'crate',
  columns: { id: { type: 'int', primary: true }, quantity: { type: 'int' } },
});

const Rack = new MikroSchema<{ id: number; quantity: number; labels: { color: string } }>({
  name: 'Rack',
  properties: {
    id: { type: 'integer', primary: true },
    quantity: { type: 'integer' },
    labels: { type: 'json' },
  },
});

@Injectable()
class Shop {
  constructor(private readonly source: DataSource) {}

  @DistributedLock('crate:<id>', { transaction: true, waitTime: '1m' })
  async buy(id: number, isDeclined: boolean): Promise<void> {
    const { quantity } = await this.source.manager.findOneByOrFail(Crate, { id });
    await this.source.manager.update(Crate, { id }, { quantity: quantity - 1 });
    if (isDeclined) throw new RangeError('declined');
  }
}

@Injectable()
class Night {
  // Half a day away, so that no real tick comes.
  @Cron(`0 ${(new Date().getUTCHours() + 12) % 24} * * *`, { timeZone: 'UTC' })
  @ExclusiveJob('settle', { oncePerTick: true, holdAtMost: '2h' })
  async settle(): Promise<void> {}
}

@WebSocketGateway()
class Lobby {
  @DistributedLock('lobby', { waitTime: 0 })
  async handleConnection(client: WebSocket): Promise<void> {
    client.send('welcome');
  }
}

/** A shop on version 6 of the lock table, without the option `transactions`. */
function shopOn({ type, url }: Pick<SceneDatabase, 'type' | 'url'>): ModuleMetadata {
  const migrations = [SpeedUpDistributedLockCommits1798416000000];
  const imports = [
    TypeOrmModule.forRoot({ type, url, entities: [Crate], migrations, migrationsRun: true }),
    LockModule.forRoot({ strategy: typeormLock() }),
  ];
  return { imports, providers: [Shop] };
}

export const SCENES: Scenes = {
  async 'ends a holdAtLeast by its token, after its process has shut down'({ redis: [url] }) {
    const key = 'export:0B9E6F5C-3A1D-4C7E-9F2B-8D4A6C1E5B7F';
    const holder = await createLocks({ strategy: redisLock({ url }) });
    const token = await holder
      .run(key, (lease) => Number(lease.token), { holdAtLeast: '1h' })
      .finally(() => holder.close());
    await inApplication({ imports: [LockModule.forRoot({ strategy: redisLock({ url }) })] }, async (app) => {
      const locks = app.get(LockService);
      await assert.rejects(locks.acquire(key, { waitTime: 0 }), { code: 'LOCK_BUSY' });
      assert.equal(await locks.forceRelease(key, { token }), true);
      assert.equal(await locks.run(key, () => 'free'), 'free');
    });
  },

  async 'prints how long a job took'({ redis: [url], command }) {
    const imports = [ScheduleModule.forRoot(), LockModule.forRoot({ strategy: redisLock({ url }) })];
    await inApplication({ imports, providers: [Night] }, async (app) => {
      const locks = app.get(LockService);
      await fireTick([app], Night, 'settle');
      await until('the run has ended', async () => (await locks.jobs()).some((job) => job.lastSuccess));
      const args = [...command, 'jobs', '--timeout', '30s', '--url', url];
      assert.match((await promisify(execFile)(process.execPath, args)).stdout, /TOOK[^]*Night\.settle/);
      assert.equal(await locks.forgetJob('settle'), true);
    });
  },

  async 'disconnects a client whose handleConnection gets no lock'() {
    const imports = [LockModule.forRoot({ strategy: memoryLock() })];
    const module = await Test.createTestingModule({ imports, providers: [Lobby] }).compile();
    const app = module.createNestApplication({ logger: false });
    try {
      await app.useWebSocketAdapter(new WsAdapter(app)).listen(0, '127.0.0.1');
      const url = (await app.getUrl()).replace('http', 'ws');
      const lease = await app.get(LockService).acquire('lobby');
      assert.equal((await once(new WebSocket(url), 'close'))[0], 1013);
      await lease.release();
      assert.equal(String((await once(new WebSocket(url), 'message'))[0]), 'welcome');
    } finally {
      await app.close();
    }
  },

  async 'keeps a JSON object that no other writer has changed, with MikroORM'({ postgres: clientUrl }) {
    const entities = [Rack, LockTableSchema];
    const orm = await MikroORM.init({ driver: PostgreSqlDriver, clientUrl, entities });
    await orm.schema.updateSchema({ safe: true });
    await orm.em.execute(`INSERT INTO rack VALUES (1, 100, '{"color":"red"}')`);
    const imports = [LockModule.forRoot({ strategy: memoryLock(), transactions: mikroOrmTransactions() })];
    await inApplication({ imports, providers: [{ provide: MikroORM, useValue: orm }] }, (app) =>
      RequestContext.create(orm.em, async () => {
        const rack = await orm.em.findOneOrFail(Rack, 1);
        const { labels } = rack;
        await orm.em.execute('UPDATE rack SET quantity = 8');
        const change = (): void => {
          rack.quantity -= 1;
          labels.color = 'blue';
        };
        await app.get(LockService).run('rack:1', change, { transaction: true });
        const stored = await orm.em.fork().findOneOrFail(Rack, 1);
        assert.deepEqual([stored.quantity, stored.labels.color], [7, 'blue']);
      }),
    ).finally(() => orm.close());
  },

  async 'catches a refused commit as a QueryFailedError'({ postgres: url }) {
    await inApplication(shopOn({ type: 'postgres', url }), async (app) => {
      const source = app.get(DataSource);
      await source.query('CREATE TABLE seat (number int UNIQUE DEFERRABLE INITIALLY DEFERRED)');
      const book = (): Promise<unknown> => source.query('INSERT INTO seat VALUES (1), (1)');
      await assert.rejects(app.get(LockService).run('seat:1', book, { transaction: true }), (error) => {
        assert.ok(error instanceof QueryFailedError);
        for (const each of [error, error.driverError] as { code?: string }[])
          assert.equal(each.code, '23505');
        return true;
      });
    });
  },
};

export const DATABASE_SCENES: DatabaseScenes = {
  async 'sells to waiting calls on version 6, and after its revert'(database) {
    await inApplication(shopOn(database), async (app) => {
      const source = app.get(DataSource);
      await source.query('CREATE TABLE crate (id int PRIMARY KEY, quantity int NOT NULL)');
      await source.manager.insert(Crate, { id: 1, quantity: 100 });
      const sellTen = async (): Promise<number> => {
        const pairs = Array.from({ length: 10 }, () => [
          app.get(Shop).buy(1, false),
          assert.rejects(app.get(Shop).buy(1, true), /declined/),
        ]);
        await Promise.all(pairs.flat());
        return (await source.manager.findOneByOrFail(Crate, { id: 1 })).quantity;
      };
      assert.equal(await sellTen(), 90);
      await source.undoLastMigration();
      assert.equal(await sellTen(), 80);
      const [{ name }] = await source.runMigrations();
      assert.equal(name, 'SpeedUpDistributedLockCommits1798416000000');
      assert.equal(await sellTen(), 70);
    });
  },

  async 'holds a lock until the commit of a data source made after the start'({ type, url }) {
    await inApplication({ imports: [LockModule.forRoot({ strategy: memoryLock() })] }, async (app) => {
      const locks = app.get(LockService);
      const tenant = await new DataSource({ type, url, entities: [Crate], synchronize: true }).initialize();
      try {
        await tenant.transaction(async (manager) => {
          await locks.run('crate:1', () => manager.insert(Crate, { id: 1, quantity: 1 }));
          assert.equal((await locks.inspect('crate:1')).held, true);
        });
        assert.equal(await locks.run('crate:1', () => tenant.manager.count(Crate)), 1);
      } finally {
        await tenant.destroy();
      }
    });
  },
};
