import { execFileSync } from 'node:child_process';
import { chmodSync, chownSync, mkdtempSync, readFileSync, rmSync, statSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { Test } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import { createConnection } from 'mysql2/promise';
import { LockModule, LockService, memoryLock, type LockStrategy } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { DataSource } from 'typeorm';
import { startMariadb } from '../../support/servers/mariadb-server';
import { startMysql } from '../../support/servers/mysql-server';
import { startPostgres } from '../../support/servers/postgres-server';
import { closedLocksIn, describeOnSql, query } from '../../support/sql-locks';
import { outcome, lockRequest } from '../../support/typeorm/lock-bench';

const HELD = ['the row of job'];

describeOnSql('sqlLock with a data source', (scene) => {
  const { locks, isPostgres, id: type } = scene;
  const cleanUps: (() => unknown)[] = [];

  afterEach(async () => {
    for (const step of cleanUps.splice(0).reverse()) await step();
  });

  function sourceWith(options: object): DataSource {
    const dataSource = new DataSource({ type, ...options });
    cleanUps.push(() => dataSource.isInitialized && dataSource.destroy());
    return dataSource;
  }

  function partsOf(url: string): Record<string, unknown> {
    const { hostname: host, port, username, password, pathname } = new URL(url);
    return { host, port: Number(port), username, password, database: pathname.slice(1) };
  }

  const hold = (strategy: LockStrategy): Promise<string> =>
    outcome(strategy.acquire(lockRequest('job', { waitTime: 0, ttl: 600_000 })));

  describe.each(['before', 'after'])('%s initialize()', (when) => {
    async function holdWith(options: object, more: object = {}): Promise<string> {
      const dataSource = sourceWith(options);
      if (when === 'after') await dataSource.initialize();
      return hold(await locks.open({ dataSource, ...more }));
    }

    it('shares its locks with url, however the database is given', async () => {
      const { username: user, password, ...address } = partsOf(scene.url);
      const replica = await scene.createDatabase();
      await hold(await locks.open({ url: scene.url }));
      for (const options of [
        { url: scene.url },
        partsOf(scene.url),
        { ...address, extra: { user, password } },
        { replication: { master: partsOf(scene.url), slaves: [partsOf(replica)] } },
        { replication: { master: { url: scene.url }, slaves: [{ url: replica }] } },
      ])
        expect(await holdWith(options)).toBe('LOCK_BUSY');
    });

    if (!isPostgres) return;

    it('has its table in the schema of the data source, unless it names one', async () => {
      await query(scene.url, 'CREATE SCHEMA "Shop"');
      const options = { url: scene.url, schema: 'Shop' };
      expect([await holdWith(options), await holdWith(options, { schema: 'public' })]).toEqual([
        'fine',
        'fine',
      ]);
      expect(await query(scene.url, 'SELECT name FROM "Shop".distributed_lock_lease')).toEqual([
        { name: 'job' },
      ]);
      expect(await closedLocksIn(scene.url)).toEqual(HELD);
    });

    it('asks a function for the password of each connection', async () => {
      const parts = partsOf(scene.url);
      const password = jest.fn(() => Promise.resolve(parts['password']));
      expect(await holdWith({ ...parts, password })).toBe('fine');
      expect(password).toHaveBeenCalledTimes(when === 'after' ? 3 : 2);
    });
  });

  /** A server that takes only encrypted connections, and its self-signed certificate. */
  async function startWithTls(): Promise<{ readonly url: string; readonly ca: string }> {
    const folder = mkdtempSync(join(tmpdir(), 'tls-'));
    cleanUps.push(() => rmSync(folder, { recursive: true }));
    const [key, cert] = [join(folder, 'key.pem'), join(folder, 'cert.pem')];
    const request =
      'req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1';
    execFileSync('openssl', [...request.split(' '), '-keyout', key, '-out', cert], { stdio: 'ignore' });
    chmodSync(folder, 0o755);
    chmodSync(key, isPostgres ? 0o600 : 0o644);
    const args = [`--ssl-key=${key}`, `--ssl-cert=${cert}`, '--require-secure-transport=ON'];
    const server = await { postgres: () => startPostgres(), mariadb: startMariadb, mysql: startMysql }[type]({
      args,
    });
    cleanUps.push(() => server.stop());
    if (isPostgres) {
      const rules = join(server.folder, 'data', 'pg_hba.conf');
      chownSync(key, statSync(rules).uid, statSync(rules).gid);
      const settings = ['ssl = on', `ssl_key_file = '${key}'`, `ssl_cert_file = '${cert}'`];
      await query(server.url, ...settings.map((setting) => `ALTER SYSTEM SET ${setting}`));
      writeFileSync(rules, readFileSync(rules, 'utf8').replace(/^host /gm, 'hostssl '));
      await server.restart();
    }
    return { url: server.url, ca: readFileSync(cert, 'utf8') };
  }

  it('has its TLS settings, and checks the certificate by them', async () => {
    const { url, ca } = await startWithTls();
    const ssl = { ca };
    const master = { ...partsOf(url), ssl };
    const ways: object[] = [master, { url, extra: { ssl } }, { ssl, replication: { master, slaves: [] } }];
    if (type === 'mysql') {
      // mysql2 takes a password from a function only through a plugin, as for the tokens of hosted databases.
      const trusted = await sourceWith(master).initialize();
      const [{ folder }] = await trusted.query<{ folder: string }[]>('SELECT @@datadir AS folder');
      const root = await createConnection({ user: 'root', socketPath: join(folder, 'socket') });
      await root.query("CREATE USER hosted IDENTIFIED WITH sha256_password BY 'token'");
      await root.query('GRANT ALL ON `lock`.* TO hosted');
      await root.end();
      const authPlugins = { sha256_password: () => () => Promise.resolve(Buffer.from('token\0')) };
      ways.push({ ...master, username: 'hosted', password: undefined, extra: { authPlugins } });
    }
    const outcomes: string[] = [];
    for (const way of ways)
      for (const dataSource of [sourceWith(way), await sourceWith(way).initialize()])
        outcomes.push(await hold(await locks.open({ dataSource })));
    expect(outcomes).toEqual(['fine', ...Array<string>(2 * ways.length - 1).fill('LOCK_BUSY')]);
    for (const distrust of [undefined, { rejectUnauthorized: true }])
      expect(await hold(locks.build({ dataSource: sourceWith({ url, ssl: distrust }) }))).toBe(
        'LOCK_UNAVAILABLE',
      );
  });

  it("runs the listeners of the data source's pool, and uses none of its connections", async () => {
    const dataSource = await sourceWith({ url: scene.url, poolSize: 1 }).initialize();
    const { master, pool } = dataSource.driver as unknown as Record<string, NodeJS.EventEmitter>;
    const listener = jest.fn();
    (master ?? pool).on(isPostgres ? 'connect' : 'connection', listener);
    const runner = dataSource.createQueryRunner();
    await runner.connect();
    cleanUps.push(() => runner.release());
    expect(await hold(await locks.open({ dataSource }))).toBe('fine');
    expect(listener).toHaveBeenCalledTimes(2);
  });

  it('still connects after destroy(), and leaves the data source open at its own end', async () => {
    const dataSource = await sourceWith({ url: scene.url }).initialize();
    await (await locks.open({ dataSource })).close();
    await dataSource.query('SELECT 1');
    const strategy = locks.build({ dataSource });
    await dataSource.destroy();
    expect(await hold(strategy)).toBe('fine');
  });

  it('finds data sources by their names, though a call comes while they load', async () => {
    const urls = { default: scene.url, reports: await scene.createDatabase() };
    let load = (): void => undefined;
    const loading = new Promise<void>((resolve) => (load = resolve));
    const app = await Test.createTestingModule({
      imports: [
        ...Object.entries(urls).map(([name, url]) =>
          TypeOrmModule.forRootAsync({ name, useFactory: () => loading.then(() => ({ type, url })) }),
        ),
        LockModule.forRoot({
          strategy: memoryLock(),
          strategies: {
            jobs: sqlLock({ dataSource: 'default', resources: ['job'] }),
            reports: sqlLock({ dataSource: 'reports', resources: ['report'] }),
          },
        }),
      ],
      providers: [
        {
          provide: 'early',
          useFactory: (early: LockService) => early.run('early', load),
          inject: [LockService],
        },
      ],
    }).compile();
    cleanUps.push(() => app.close());
    await app.init();
    const held = await app
      .get(LockService)
      .run(['job', 'report'], () => Promise.all(Object.values(urls).map(closedLocksIn)));
    expect(held).toEqual([HELD, ['the row of report']]);
  });

  it('refuses the start if no data source has the name', async () => {
    const imports = [LockModule.forRoot({ strategy: sqlLock({ dataSource: 'reports' }) })];
    const app = await Test.createTestingModule({ imports }).compile();
    await expect(app.init()).rejects.toThrow(/needs reportsDataSource, which no module .* provides/);
  });
});
