/** A bundle of the application renames the classes of its packages. The library must know them by what they do. */
import { mkdirSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { Logger } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { TransactionHost } from '@nestjs-cls/transactional';
import { buildSync } from 'esbuild';
import { createPool } from 'mysql2';
import { createLocks, LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { Pool } from 'pg';
import { DataSource } from 'typeorm';
import { compileWithHost } from '../support/cls/application';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { startRedis } from '../support/servers/redis-server';
import { describeOnSql, query } from '../support/sql-locks';
import { checksSnapshots, CONFLICT, orConflict } from '../support/typeorm/lock-bench';

// Its errors are named after their classes. Those of version 6 have fixed names.
jest.mock('ioredis', () => minified('ioredis5'));

function minified<Exports>(name: string): Exports {
  const folder = mkdtempSync(join(tmpdir(), 'minified-'));
  // Jest compiles every file outside such a folder.
  mkdirSync(join(folder, 'node_modules'));
  const outfile = join(folder, 'node_modules', `${name}.js`);
  const stdin = { contents: `module.exports = require('${name}')`, resolveDir: __dirname };
  try {
    buildSync({ stdin, outfile, bundle: true, minify: true, platform: 'node', logLevel: 'silent' });
    return jest.requireActual<Exports>(outfile);
  } finally {
    rmSync(folder, { recursive: true });
  }
}

describe('minified ioredis 5', () => {
  it('locks on a Redis that forbids INFO, and loads its scripts again', async () => {
    Logger.overrideLogger(false);
    const server = await startRedis();
    try {
      await server.ask('ACL', 'SETUSER', 'app', 'on', '>secret', '~*', '&*', '+@all', '-info');
      const url = Object.assign(new URL(server.url), { username: 'app', password: 'secret' }).href;
      await using locks = await createLocks({ strategy: redisLock({ url }) });
      expect(await locks.run('stock', () => 'first')).toBe('first');
      await server.ask('SCRIPT', 'FLUSH');
      expect(await locks.run('stock', () => 'second')).toBe('second');
      await server.ask('ACL', 'SETUSER', 'app', '-zadd');
      await expect(createLocks({ strategy: redisLock({ url }) })).rejects.toThrow('refuses ZADD');
    } finally {
      await server.stop();
    }
  });
});

describeOnSql('minified packages', (scene) => {
  it('Kysely reads fresh rows in a lock inside a transaction', async () => {
    const table = scene.isPostgres ? '"Stock"' : 'Stock';
    await query(
      scene.url,
      `CREATE TABLE ${table} (id int PRIMARY KEY, quantity int)`,
      `INSERT INTO ${table} VALUES (1, 0)`,
    );
    const { Kysely, MysqlDialect, PostgresDialect } = minified<typeof import('kysely')>('kysely');
    const dialect = scene.isPostgres
      ? new PostgresDialect({ pool: new Pool({ connectionString: scene.url }).on('error', () => undefined) })
      : new MysqlDialect({ pool: createPool(scene.url) });
    const client = new Kysely({ dialect });
    const isolationLevel = scene.isPostgres ? 'read committed' : 'repeatable read';
    const layer = DATA_LAYERS.Kysely(scene.url);
    const application = await (await compileWithHost({ ...layer, client }, {})).init();
    const host = application.get<TransactionHost>(TransactionHost);
    try {
      const counting = host.withTransaction({ isolationLevel } as never, async () => {
        await (host.tx as typeof client)
          .selectFrom('Stock' as never)
          .selectAll()
          .execute();
        await layer.count(layer.client);
        await application.get(LockService).run('stock:1', () => layer.count(host.tx));
      });
      const isRefused = (await orConflict(counting)) === CONFLICT;
      expect(isRefused).toBe(await checksSnapshots(scene.url, query));
      expect(await query(scene.url, `SELECT quantity FROM ${table}`)).toEqual([
        { quantity: isRefused ? 1 : 2 },
      ]);
    } finally {
      await application.close();
      await Promise.all([layer.close(), client.destroy()]);
    }
  });

  if (scene.isPostgres) return;

  it('mysql2 tells that a procedure has committed, and a row does not', async () => {
    await query(scene.url, 'CREATE PROCEDURE commits() COMMIT');
    const options = { type: scene.id as 'mysql', url: scene.url, synchronize: true };
    const dataSource = await new DataSource({ ...options, driver: minified<object>('mysql2') }).initialize();
    const application = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: typeormLock() })],
      providers: [{ provide: DataSource, useValue: dataSource }],
    }).compile();
    try {
      const locks = (await application.init()).get(LockService);
      const lookalike = 'SELECT 0 AS fieldCount, 0 AS affectedRows, 0 AS serverStatus, 0 AS warningStatus';
      expect(await locks.run('stock:1', () => dataSource.query(lookalike))).toHaveLength(1);
      await expect(locks.run('stock:1', () => dataSource.query('CALL commits()'))).rejects.toThrow(
        'a statement ended its transaction',
      );
    } finally {
      await application.close();
      await dataSource.destroy();
    }
  });
});
