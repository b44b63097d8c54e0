/** A store that runs and refuses the login is not one to wait for. */
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import type { LockStrategyFactory } from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { lockTableMigration, sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { Client } from 'pg';
import { Sequelize } from 'sequelize';
import { eventually } from '../support/eventually';
import { lockRequest } from '../support/masters';
import { startWithOrm } from '../support/orms/orm-application';
import { openSequelize } from '../support/orms/orms';
import { startMariadb } from '../support/servers/mariadb-server';
import { startMysql } from '../support/servers/mysql-server';
import { startPostgres } from '../support/servers/postgres-server';
import { startRedis } from '../support/servers/redis-server';
import { describeOnDatabases, LockBench } from '../support/typeorm/lock-bench';
import { lockOnce, useStrategies } from './support';

const { start, warnings } = useStrategies();

/** Lets mysql2 log in to MySQL as a new user. */
const WITHOUT_TLS = '?allowPublicKeyRetrieval=true';

async function failureOf(factory: LockStrategyFactory): Promise<string> {
  const error = await (await start(factory)).acquire(lockRequest()).catch((thrown: unknown) => thrown);
  expect(error).toMatchObject({ code: 'LOCK_UNAVAILABLE' });
  return (error as Error).message;
}

describeOnDatabases('sqlLock', (bench, isPostgres) => {
  it.each<[string, (url: URL) => unknown]>([
    ['a misspelled database', (url) => (url.pathname += 'x')],
    ['a slash after the database', (url) => (url.pathname += '/')],
    ['a wrong password', (url) => (url.password = 'hunter2')],
    ['a wrong user', (url) => Object.assign(url, { username: 'stranger', password: 'hunter2' })],
    [
      'a missing password',
      (url) => Object.assign(url, { password: '' }, !isPostgres && { username: 'stranger' }),
    ],
  ])('says to check the URL that has %s', async (_, mistype) => {
    bench.needsOwnServer();
    const url = new URL(bench.server.url);
    mistype(url);
    const texts = [await failureOf(sqlLock({ url: url.href })), ...warnings];
    expect(texts).toEqual(Array(2).fill(expect.stringContaining('Check the URL')));
    expect(texts.join()).not.toMatch(/work again|hunter2|only encrypted/);
  });

  // MySQL answers an unknown user with a login method that it picks at random, and that may be switched off.
  it('says to check the URL for each of many unknown users', async () => {
    bench.needsOwnServer();
    const texts: string[] = [];
    for (let user = 0; user < 30; user += 1) {
      const url = Object.assign(new URL(bench.server.url), {
        username: `stranger${user}`,
        password: user % 2 === 0 ? 'hunter2' : '',
      });
      texts.push(await failureOf(sqlLock({ url: url.href })));
    }
    expect(texts.filter((text) => !text.includes('Check the URL'))).toEqual([]);
  });

  if (!isPostgres)
    it('names TLS to a user that requires it', async () => {
      bench.needsOwnServer();
      await bench.dataSource.query("CREATE USER careful IDENTIFIED BY 'right' REQUIRE SSL");
      const url = Object.assign(new URL(bench.server.url), { username: 'careful', password: 'right' });
      expect(await failureOf(sqlLock({ url: url.href }))).toContain('If the server requires TLS');
    });

  if (!isPostgres)
    it("doesn't doubt the address or password of a locked account", async () => {
      bench.needsOwnServer();
      await bench.dataSource.query("CREATE USER gone IDENTIFIED BY 'right' ACCOUNT LOCK");
      const url = Object.assign(new URL(bench.server.url), {
        username: 'gone',
        password: 'right',
        search: WITHOUT_TLS,
      });
      expect(await failureOf(sqlLock({ url: url.href }))).toMatch(
        /Unlock that account, or give sqlLock\(\) another\.$/,
      );
    });

  if (!isPostgres)
    it.each(['QUERIES', 'UPDATES'])(
      'names the limit of %s per hour, and no lack of connections',
      async (limit) => {
        bench.needsOwnServer();
        const url = Object.assign(new URL(bench.server.url), {
          username: limit.toLowerCase(),
          password: 'right',
          search: WITHOUT_TLS,
        });
        await bench.dataSource.query(
          `CREATE USER ${url.username} IDENTIFIED BY 'right' WITH MAX_${limit}_PER_HOUR 1`,
        );
        await bench.dataSource.query(`GRANT ALL ON \`${url.pathname.slice(1)}\`.* TO ${url.username}`);
        expect(await failureOf(sqlLock({ url: url.href }))).toMatch(
          /has exceeded .* hourly limit is raised or starts anew\.$/,
        );
      },
    );

  if (isPostgres)
    it("doesn't say to wait for a table with row-level security", async () => {
      bench.needsOwnServer();
      await lockOnce(await start(sqlLock({ url: bench.server.url })));
      await bench.dataSource.query(
        `CREATE USER tenant PASSWORD 'right' IN ROLE pg_read_all_data, pg_write_all_data;
         ALTER TABLE distributed_lock_lease ENABLE ROW LEVEL SECURITY`,
      );
      const url = Object.assign(new URL(bench.server.url), { username: 'tenant', password: 'right' });
      expect(await failureOf(sqlLock({ url: url.href }))).toMatch(/a policy for all its rows\.$/);
    });

  it('says to wait for a server that is down, and doubts only an address that has never worked', async () => {
    const strategy = await start(sqlLock({ url: bench.server.url }));
    await lockOnce(strategy);
    await bench.server.kill();
    try {
      await expect(strategy.acquire(lockRequest())).rejects.toThrow(/Calls work again when [\w ]+ does\.$/);
      expect(await failureOf(sqlLock({ url: bench.server.url }))).toMatch(/work again.* check the address/);
    } finally {
      await bench.server.restart();
    }
  });
});

it('names the right that forceRelease lacks if the login takes a role', async () => {
  const bench = await LockBench.open(startPostgres);
  try {
    await bench.dataSource.query(
      `CREATE ROLE shop IN ROLE pg_read_all_data, pg_write_all_data; GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO shop;
       CREATE USER visitor PASSWORD 'right' IN ROLE shop; ALTER ROLE visitor SET role = shop`,
    );
    const url = Object.assign(new URL(bench.server.url), { username: 'visitor', password: 'right' }).href;
    const strategy = bench.strategy({}, await bench.openDataSource({ more: { url } }));
    const request = lockRequest();
    const lease = await strategy.acquire(request);
    await expect(strategy.forceRelease?.(request.key)).rejects.toMatchObject({
      code: 'LOCK_CONFIGURATION',
      message: expect.stringMatching(
        /^PostgreSQL doesn't let this role end .* Grant it pg_signal_backend/,
      ) as string,
    });
    await bench.dataSource.query('GRANT pg_signal_backend TO shop');
    expect(await strategy.forceRelease?.(request.key)).toBe(true);
    await lease.release();
  } finally {
    await bench.close();
  }
});

describe('a server that answers', () => {
  const servers: { stop(): Promise<unknown> }[] = [];
  afterEach(async () => {
    for (const server of servers.splice(0).reverse()) await server.stop();
  });

  async function expectTlsAdvice(url: string): Promise<void> {
    const texts = [await failureOf(sqlLock({ url })), ...warnings];
    expect(texts).toEqual(Array(2).fill(expect.stringContaining('only encrypted connections')));
    expect(texts.join()).not.toMatch(/password|work again/);
  }

  it('is asked for TLS by sqlLock if PostgreSQL requires that', async () => {
    const server = await startPostgres();
    servers.push(server);
    const rules = join(server.folder, 'data', 'pg_hba.conf');
    writeFileSync(rules, readFileSync(rules, 'utf8').replace(/^host /gm, 'hostssl '));
    await server.restart();
    await expectTlsAdvice(server.url);
  });

  it('is not waited for, and no grant on a table is advised, if the user may not connect', async () => {
    const server = await startPostgres();
    servers.push(server);
    const admin = openSequelize(server.url);
    await lockTableMigration.up(admin);
    await admin.query(
      "CREATE ROLE guest LOGIN PASSWORD 'right'; REVOKE CONNECT ON DATABASE postgres FROM PUBLIC",
    );
    await admin.close();
    const { href: url } = Object.assign(new URL(server.url), { username: 'guest', password: 'right' });
    expect(await failureOf(sqlLock({ url }))).toMatch(/permission denied for database.* Check the URL/);

    const providers = [{ provide: Sequelize, useValue: openSequelize(url) }];
    const app = await startWithOrm({ transactions: sequelizeTransactions() }, { providers });
    servers.push({ stop: () => app.module.close() });
    const call = app.locks.run('stock', () => undefined, { transaction: true });
    await expect(call).rejects.toThrow(/permission denied for database "postgres"\.?$/);
  });

  it('is asked for TLS by sqlLock if MariaDB requires that', async () => {
    const bench = await LockBench.open(startMariadb);
    servers.push({ stop: () => bench.close() });
    await bench.dataSource.query('SET GLOBAL require_secure_transport = ON');
    expect(await failureOf(sqlLock({ url: bench.server.url }))).toMatch(/turn TLS on|requires TLS/);
  });

  it('is asked for TLS by sqlLock if MySQL requires that', async () => {
    const server = await startMysql({ args: ['--require-secure-transport=ON'] });
    servers.push(server);
    await expectTlsAdvice(server.url);
  });

  it('is not doubted by sqlLock or typeormLock while PostgreSQL is full', async () => {
    const bench = await LockBench.open(() => startPostgres({ settings: { max_connections: '8' } }));
    servers.push({ stop: () => bench.close() });
    const dataSource = await bench.openDataSource();
    const runner = dataSource.createQueryRunner();
    await runner.connect();
    await eventually('the server is full', () => {
      const client = new Client(bench.server.url);
      return client.connect().then(
        () => (servers.push({ stop: () => client.end() }), false),
        () => true,
      );
    });
    const ofSql = await failureOf(sqlLock({ url: bench.server.url }));
    const ofTypeorm = await bench.strategy({}, dataSource).acquire(lockRequest()).catch(String);
    await runner.release();
    expect(ofSql).toMatch(
      /too many clients already\. Calls work again when PostgreSQL has a free connection\.$/,
    );
    expect(ofTypeorm).toMatch(/too many clients already\)\.$/);
  });

  it('is not doubted by sqlLock while MariaDB is full', async () => {
    const bench = await LockBench.open(startMariadb);
    servers.push({ stop: () => bench.close() });
    await bench.dataSource.query("CREATE USER few IDENTIFIED BY 'right' WITH MAX_USER_CONNECTIONS -1");
    const url = Object.assign(new URL(bench.server.url), { username: 'few', password: 'right' });
    await bench.dataSource.query(`GRANT ALL ON \`${url.pathname.slice(1)}\`.* TO few`);
    expect(await failureOf(sqlLock({ url: url.href }))).toMatch(/has a free connection\.$/);
  });

  it('is not doubted by sqlLock while PostgreSQL starts or stops', async () => {
    const server = await startPostgres();
    servers.push(server);
    // A server that waits for its last client refuses others with the code of one that is starting.
    const last = new Client(server.url).on('error', () => undefined);
    await last.connect();
    servers.push({ stop: () => last.end() });
    const pidFile = join(server.folder, 'data', 'postmaster.pid');
    process.kill(parseInt(readFileSync(pidFile, 'utf8')), 'SIGTERM');
    await eventually('it stops', () => readFileSync(pidFile, 'utf8').includes('stopping'));
    const text = await failureOf(sqlLock({ url: server.url }));
    expect(text).toMatch(
      /shutting down\. Check that PostgreSQL is reachable and healthy\. Calls work again when PostgreSQL does\.$/,
    );
  });
});

it('tells the user of quorumLock to check a wrong password, and to wait for nodes that are down', async () => {
  const servers = await Promise.all([0, 1, 2].map(() => startRedis({ args: ['--requirepass', 'right'] })));
  const nodes = servers.map(({ url }) => url);
  const failureWith = (password: string) =>
    failureOf(quorumLock({ nodes, options: { password }, nodeTimeout: '5s' }));
  const refused = await failureWith('hunter2');
  await Promise.all(servers.map((server) => server.stop()));
  expect(refused).toContain('Check user and password');
  expect(refused).not.toMatch(/work again|hunter2/);
  expect(await failureWith('right')).toContain('Calls work again when a majority answers.');
});
