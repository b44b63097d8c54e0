import { AsyncLocalStorage } from 'node:async_hooks';
import type { EventEmitter } from 'node:events';
import { join } from 'node:path';
import { ConsoleLogger, Injectable } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  DistributedLock,
  type ListedLock,
  type LockList,
  LockModule,
  type LockStrategyFactory,
  LockService,
} from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { throwawayFolder } from '../../demo/databases/unprivileged-user';
import { LockWatch } from '../../libs/lock/src/observe/watch/lock-watch';
import { NoticeTable } from '../../libs/lock/src/sql/notice-table';
import { MYSQL } from '../../libs/lock/src/sql/mysql/mysql';
import { POSTGRES } from '../../libs/lock/src/sql/postgres/postgres';
import { lockTableIn } from '../../libs/lock/src/sql/lock-table';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { command } from '../managed/support';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { cachePassword } from '../support/servers/mysql-server';
import { startPgbouncer } from '../support/servers/pgbouncer-server';
import type { ServerCommand } from '../support/servers/server-process';
import { ThrowawayServer } from '../support/servers/throwaway-server';
import { describeOnDatabases, outcome, lockRequest } from '../support/typeorm/lock-bench';
import { openDataSource } from '../support/typeorm/lock-data-source';
import { pass } from './dashboard-page';

const WORKER = compiledWorker(join(__dirname, 'notices.worker.ts'));

/** The tests move the clock, which holders and waiters must outlast. */
const LONG = { ttl: 900_000, waitTime: 900_000 };

@Injectable()
class Orders {
  @DistributedLock('order:<id>', LONG)
  pay(id: number, work: () => Promise<void>): Promise<void> {
    return id > 0 ? work() : Promise.resolve();
  }
}

interface Setup {
  readonly poolSize?: number;
  readonly strategies?: Record<string, LockStrategyFactory>;
  readonly provide?: (source: DataSource) => DataSource;
}

class Holder extends ThrowawayServer {
  constructor(private readonly args: readonly string[]) {
    super(throwawayFolder('notices'));
  }

  protected command(): ServerCommand {
    const env = { NODE_ENV: '', NODE_OPTIONS: '' };
    return { file: process.execPath, args: [WORKER, ...this.args], env, ready: /^ready$/m };
  }
}

describeOnDatabases('the troubled locks of another server with typeormLock', (bench, isPostgres, isMysql) => {
  const endings: (() => unknown)[] = [];
  const sql = <Rows = unknown>(statement: string) => bench.dataSource.query<Rows>(statement);
  const rows = () => sql<unknown[]>("SELECT id FROM distributed_lock WHERE fenced_by = 'notice'");
  const run = (...args: string[]) =>
    command([...args, '--timeout', '1m'], { DATABASE_URL: bench.server.url });

  afterEach(async () => {
    for (const end of endings.splice(0).reverse()) await end();
    jest.restoreAllMocks();
    await sql("DELETE FROM distributed_lock WHERE fenced_by = 'notice'");
  });

  async function server(
    url = bench.server.url,
    { poolSize, strategies, provide = (source) => source }: Setup = {},
  ) {
    const dataSource = await openDataSource(url, { poolSize });
    const app: TestingModule = await Test.createTestingModule({
      imports: [
        LockModule.forRoot({
          strategy: typeormLock({ maxConnections: poolSize }),
          strategies,
          shutdownTimeout: 0,
        }),
      ],
      providers: [Orders, { provide: DataSource, useValue: provide(dataSource) }],
    }).compile();
    app.useLogger(new ConsoleLogger());
    await app.init();
    endings.push(() => app.close().then(() => dataSource.destroy()));
    return { locks: app.get(LockService), orders: app.get(Orders), watch: app.get(LockWatch) };
  }

  /** Resolves when the work has begun. It hangs until `end`, which resolves to how the call ends. */
  async function hang(call: (work: () => Promise<void>) => Promise<unknown>) {
    const [entered, ended] = [gate(), gate()];
    const done = outcome(call(() => (entered.open(), ended.passed)));
    const end = () => (ended.open(), done);
    endings.push(end);
    expect(await Promise.race([entered.passed, done])).toBeUndefined();
    return { end };
  }

  async function listed(list: () => Promise<LockList>, key: string, waiting = 0) {
    let found: ListedLock[] = [];
    await eventually(`${key} is listed`, async () => {
      found = (await list()).locks.filter((lock) => lock.key === key && lock.waiting === waiting);
      return found[0]?.holders[0]?.token !== undefined;
    });
    return found[0];
  }

  const listOfCommand = async () => JSON.parse((await run('list', '--json')).printed) as LockList;

  /** One server hangs, five calls wait on a second, and a third shows that and releases the holder. */
  async function showsAndReleases(url: string, poolSize?: number): Promise<void> {
    const [holding, waiting, looking] = [
      await server(url, { poolSize }),
      await server(url),
      await server(url),
    ];
    const holder = await hang((work) => holding.orders.pay(3, work));
    const waiters = Array.from({ length: 5 }, () => outcome(waiting.orders.pay(3, () => Promise.resolve())));
    await eventually('they wait', async () => (await waiting.locks.list()).locks[0]?.waiting === 5);
    pass(40);
    const lock = await listed(() => looking.locks.list(), 'order:3', 5);
    const call = { label: 'Orders.pay', process: { host: 'web-1', pid: process.pid } };
    expect(lock).toMatchObject({ trouble: 'stuck', holders: [call], waiters: Array(5).fill(call) });
    expect(lock.holders[0]?.held).toBeGreaterThan(40_000);
    const token = lock.holders[0]?.token ?? 0;
    expect(await looking.watch.release('order:3', token)).toBe('released');
    expect(await Promise.all(waiters)).toEqual(Array(5).fill('fine'));
    expect((await looking.locks.list()).locks).toMatchObject([
      { isReleased: true, lostBy: { label: 'Orders.pay', isRunning: true } },
    ]);
    const next = await hang((work) => waiting.orders.pay(3, work));
    expect(await looking.watch.release('order:3', token)).not.toBe('released');
    expect([await holder.end(), await next.end()]).toEqual(['LOCK_LOST', 'fine']);
  }

  it('are shown and released while the pool of their holder is full', () =>
    showsAndReleases(bench.server.url, 1));

  it('are shown and released by a user with only the rights of the command schema', async () => {
    bench.needsOwnServer();
    await sql(`CREATE USER shop ${isPostgres ? 'PASSWORD' : 'IDENTIFIED BY'} 'sesame'`);
    const { printed: script } = await command(['schema', bench.dataSource.options.type, '--user', 'shop']);
    for (const [grant] of script.matchAll(/^ *GRANT .*?(?=;|$)/gm)) await sql(grant);
    const url = Object.assign(new URL(bench.server.url), { username: 'shop', password: 'sesame' }).href;
    if (isMysql) await cachePassword(url);
    await showsAndReleases(url);
  });

  if (isPostgres) {
    it('are shown and released behind PgBouncer', async () => {
      const bouncer = await startPgbouncer(bench.server.url, 4);
      endings.push(() => bouncer.stop());
      await showsAndReleases(bouncer.url);
    });

    it('are missed aloud if their process may not write the table', async () => {
      await sql("CREATE USER locker PASSWORD 'sesame'");
      const { printed: script } = await command(['schema', 'postgres', '--user', 'locker']);
      for (const [grant] of script.matchAll(/^ *GRANT .*?(?=;|$)/gm)) await sql(grant);
      const url = Object.assign(new URL(bench.server.url), { username: 'locker', password: 'sesame' }).href;
      const { orders } = await server(url);
      const holder = await hang((work) => orders.pay(1, work));
      await sql('REVOKE INSERT ON distributed_lock FROM locker');
      pass(5);
      await eventually('it warns', () => printed().includes("can't show the troubled locks"));
      expect(await holder.end()).toBe('fine');
    });
  }

  it('are listed, inspected and released by the command, beside those of sqlLock', async () => {
    const [holding, waiting] = [await server(), await server()];
    const holder = await hang((work) => holding.orders.pay(3, work));
    const waiter = outcome(waiting.orders.pay(3, () => Promise.resolve()));
    await eventually('it waits', async () => (await waiting.locks.list()).locks[0]?.waiting === 1);
    pass(40);
    await listed(listOfCommand, 'order:3', 1);
    expect((await run('list')).printed).toMatch(
      /^order:3 is stuck\. 1 call waits behind it\.\n.*\n! order:3 +Orders\.pay on web-1 .* \d+ (s|min)/,
    );
    expect((await run('inspect', 'Order:03')).printed).toMatch(
      /^order:3 is held\n {2}holder +Orders\.pay in process \d+ on web-1\n {2}since.*token.*queue +1\n +1\. Orders\.pay/s,
    );
    const leases = sqlLock({ url: bench.server.url })({ strategy: 'sql', get: () => undefined as never });
    endings.push(() => leases.close?.());
    await leases.acquire(lockRequest('report', { ttl: 900_000 }));
    expect((await listOfCommand()).locks.map(({ key }) => key)).toEqual(['order:3', 'report']);
    for (const key of ['order:3', 'report'])
      expect((await run('release', key, '--yes')).printed).toMatch(/^Released/);
    expect([await waiter, await holder.end()]).toEqual(['fine', 'LOCK_LOST']);
  });

  it('keep keys of any length and any characters', async () => {
    const [holding, looking] = [await server(), await server()];
    const keys = [`note:${'語'.repeat(330)}`, `note:it's 100% \\ $1 ? "b" --`, `note:${'x'.repeat(1_000)}`];
    for (const key of keys) await hang((work) => holding.locks.run(key, work, { ...LONG, normalize: false }));
    pass(5);
    for (const key of keys) await listed(() => looking.locks.list(), key);
    const { holders } = await listed(listOfCommand, keys[0]);
    expect(await looking.watch.release(keys[0], holders[0]?.token ?? 0)).toBe('released');
  });

  it('cost no row while calls are quick, and leave none behind', async () => {
    const { orders } = await server();
    jest.spyOn(performance, 'now').mockReturnValue(performance.now());
    const post = jest.spyOn(NoticeTable.prototype, 'post');
    const holder = await hang((work) => orders.pay(1, work));
    await eventually('a beat has passed', () => post.mock.calls.length > 1);
    expect(post.mock.calls.flat(2)).toEqual([]);
    pass(5);
    await eventually('it has a notice', async () => (await rows()).length === 1);
    await holder.end();
    await eventually('the notice is gone', async () => (await rows()).length === 0);
  });

  it('vanish after a kill, and the next server deletes their rows', async () => {
    const killed = new Holder([bench.server.url, 'import']);
    endings.push(() => killed.stop());
    await killed.start();
    const { locks, orders } = await server();
    await listed(() => locks.list(), 'import');
    await killed.kill();
    await eventually('it is not listed', async () => (await listOfCommand()).locks.length === 0);
    expect([(await locks.list()).locks, await rows()]).toEqual([[], [expect.anything()]]);
    const holder = await hang((work) => orders.pay(1, work));
    pass(5);
    await eventually('it has a notice', async () => (await rows()).length === 2);
    await holder.end();
    await eventually('both are gone', async () => (await rows()).length === 0);
  });

  it('are not called released while their process is paused', async () => {
    const paused = new Holder([bench.server.url, 'import']);
    endings.push(() => paused.stop());
    await paused.start();
    const { locks, watch } = await server();
    const { holders } = await listed(() => locks.list(), 'import');
    paused.pause();
    // On a busy machine, its notice is too old by now.
    expect(['unavailable', 'unknown']).toContain(await watch.release('import', holders[0]?.token ?? 0));
    expect((await locks.inspect('import')).held).toBe(true);
    paused.resume();
  });

  it('are not said to have changed hands if their process posts nothing', async () => {
    const lease = await bench.strategy().acquire(lockRequest('import', { ttl: 900_000 }));
    const { watch } = await server();
    expect(await watch.release('import', lease.token ?? 0)).toBe('unknown');
    expect(await watch.lock('import')).toMatchObject({ mayRelease: false, releasedBy: 'forceRelease' });
    await lease.release();
  });

  it('are not called free by the command if calls wait for such a process', async () => {
    const lease = await bench.strategy().acquire(lockRequest('order:1', { ttl: 900_000 }));
    const { locks, orders } = await server();
    const waiter = outcome(orders.pay(1, () => Promise.resolve()));
    await eventually('it waits', async () => (await locks.list()).locks.length === 1);
    pass(5);
    await eventually('it is held', async () => (await run('inspect', 'order:1')).code === 0);
    expect(await run('release', 'order:1', '--yes')).toMatchObject({
      code: 4,
      said: expect.stringContaining('has not reported it') as unknown,
    });
    await lease.release();
    expect(await waiter).toBe('fine');
  });

  it('are not called free or released for a user who may only read', async () => {
    bench.needsOwnServer();
    const leases = sqlLock({ url: bench.server.url })({ strategy: 'sql', get: () => undefined as never });
    await leases.connect?.();
    await leases.close?.();
    await sql(`CREATE USER reader ${isPostgres ? 'PASSWORD' : 'IDENTIFIED BY'} 'sesame'`);
    await sql('GRANT SELECT ON distributed_lock TO reader');
    const url = Object.assign(new URL(bench.server.url), { username: 'reader', password: 'sesame' }).href;
    if (isMysql) await cachePassword(url);
    expect((await run('inspect', 'job', '--url', url)).code).toBe(3);
    const { orders } = await server();
    const holder = await hang((work) => orders.pay(1, work));
    pass(5);
    await listed(listOfCommand, 'order:1');
    expect((await run('inspect', 'order:1', '--url', url)).code).toBe(0);
    expect((await run('release', 'order:1', '--yes', '--url', url)).code).toBe(3);
    expect(await holder.end()).toBe('fine');
  });

  it('are listed once beside a second strategy, and dropped soon after their calls', async () => {
    const strategies = { other: typeormLock() };
    const [holding, looking] = [
      await server(undefined, { strategies }),
      await server(undefined, { strategies }),
    ];
    const holder = await hang((work) => holding.orders.pay(1, work));
    pass(5);
    await listed(() => looking.locks.list(), 'order:1');
    expect((await looking.locks.list()).locks).toMatchObject([{ strategy: 'default' }]);
    await holding.locks.forceRelease('order:1');
    expect(await holder.end()).toBe('LOCK_LOST');
    pass(16);
    await eventually('the notice is gone', async () => (await rows()).length === 0);
  });

  it('are not posted in the database of another tenant', async () => {
    const post = jest.spyOn(NoticeTable.prototype, 'post');
    const tenant = new AsyncLocalStorage<DataSource>();
    const ofTenants = (own: DataSource) =>
      new Proxy(own, {
        get: (_, name) => {
          const source = tenant.getStore() ?? own;
          const member: unknown = Reflect.get(source, name);
          return typeof member === 'function' && name !== 'constructor'
            ? (member.bind(source) as unknown)
            : member;
        },
      });
    const shared = await server(undefined, { provide: ofTenants });
    const other = await bench.openDataSource();
    await hang((work) => tenant.run(other, () => shared.orders.pay(1, work)));
    pass(5);
    post.mockClear();
    await eventually('a beat has passed', () => post.mock.calls.length > 0);
    expect(post.mock.calls.flat(2)).toEqual([]);
  });

  if (!isPostgres && !isMysql) {
    it('are shown through a pool with autocommit = 0', async () => {
      const provide = (source: DataSource) => {
        const { pool } = source.driver as unknown as { pool: EventEmitter };
        pool.on('acquire', (connection: { query(sql: string): void }) =>
          connection.query('SET autocommit = 0'),
        );
        return source;
      };
      const [holding, looking] = [await server(undefined, { provide }), await server()];
      await hang((work) => holding.orders.pay(1, work));
      pass(5);
      await listed(() => looking.locks.list(), 'order:1');
    });
  }

  it('wait for no blocked table, and are then missed in the list', async () => {
    const database = isPostgres ? POSTGRES : MYSQL;
    const { locks } = await server();
    const [blocker, runner] = [bench.dataSource.createQueryRunner(), await bench.openDataSource()];
    await blocker.query(
      isPostgres ? 'BEGIN; LOCK TABLE distributed_lock' : 'LOCK TABLES distributed_lock WRITE',
    );
    endings.push(() =>
      blocker.query(isPostgres ? 'ROLLBACK' : 'UNLOCK TABLES').then(() => blocker.release()),
    );
    const query = (statement: string) => runner.query<[]>(statement);
    const table = new NoticeTable(() => ({ sql: database, table: lockTableIn(database), query }));
    await expect(table.post([{ key: 'a', token: 1, text: '{}' }])).rejects.toThrow(/timeout/i);
    expect((await locks.list()).limitation).toContain('may be missing');
  });

  it('are read in format 1, and rows of other shapes are skipped', async () => {
    const { now } = isPostgres ? POSTGRES : MYSQL;
    const report = {
      ...{ key: 'stock:ä', template: 'stock:<id>', waiting: 2, isComplete: true },
      ...{ past: [], turnedAway: [], siblings: [] },
      holders: [{ label: 'Shop.sell', held: 60_000, isLost: false, token: 77 }],
      waiters: [{ label: 'Shop.refund', waited: 9_000, holds: [] }],
    };
    const text = JSON.stringify({ host: 'web-2', pid: 7, application: 'a', keys: [report] }).replace(
      'ä',
      '%C3%A4',
    );
    const names = [text.slice(0, 99), text.slice(99)].map((part, at) => [`${'1'.repeat(32)}00${at}`, part]);
    names.push([`${'2'.repeat(32)}000`, '{"host":1}'], [`${'3'.repeat(32)}000`, '%E0 {']);
    await sql(
      'INSERT INTO distributed_lock (id, name, token, fenced_by, taken_at) VALUES ' +
        names.map(([id, name]) => `('notice${id}', '${name}', 77, 'notice', ${now} + 600000)`).join(),
    );
    expect((await listOfCommand()).locks).toMatchObject([
      { key: 'stock:ä', trouble: 'stuck', waiting: 2, holders: [{ token: 77, process: { host: 'web-2' } }] },
    ]);
  });
});
