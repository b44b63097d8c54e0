import { Socket } from 'node:net';
import { join } from 'node:path';
import { createPool } from 'mysql2';
import { createConnection } from 'mysql2/promise';
import { Pool } from 'pg';
import { eventually } from '../../support/eventually';
import { startMariadb } from '../../support/servers/mariadb-server';
import { requireServer } from '../../support/servers/server-package';
import { closedLocksIn, describeOnSql, query } from '../../support/sql-locks';
import { DATABASES, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import type { SqlLockOptions } from '../../../libs/lock/src/stores/sql/sql-lock';

const ONCE = { waitTime: 0 };
const LONG = { ttl: 600_000 };
const DAY = 86_400_000;
const READ_ONLY = /unavailable.*read-only.*primary/;

describeOnSql('the driver of sqlLock', (scene) => {
  const { locks, isPostgres, id } = scene;
  const quote = (name: string): string => (isPostgres ? `"${name}"` : `\`${name}\``);
  const cleanUps: (() => unknown)[] = [];

  async function cleanUp(): Promise<void> {
    jest.restoreAllMocks();
    for (const step of cleanUps.splice(0).reverse()) await step();
  }

  afterEach(cleanUp);

  /** Every way to name a database, each with these further options of the driver. */
  function waysTo(url: string, more: object = {}): readonly SqlLockOptions[] {
    const { hostname: host, port, username: user, password, pathname } = new URL(url);
    const database = decodeURIComponent(pathname.slice(1));
    const options = { host, port: Number(port), user, password, database, ...more };
    const pool = isPostgres ? new Pool(options) : createPool(options);
    cleanUps.push(() => pool.end());
    return [
      { url, options: more },
      { type: id, options },
      { pool },
      ...('promise' in pool ? [{ pool: pool.promise() }] : []),
    ];
  }

  describe('with names that are not ASCII', () => {
    async function createDatabase(name: string): Promise<string> {
      await query(scene.url, `CREATE DATABASE ${quote(name)}`);
      cleanUps.push(async () => {
        await locks.close();
        await query(scene.server.url, `DROP DATABASE ${quote(name)} ${isPostgres ? 'WITH (FORCE)' : ''}`);
      });
      return new URL(name, scene.url).href;
    }

    async function expectOneLock(ways: readonly SqlLockOptions[]): Promise<void> {
      const outcomes: string[] = [];
      for (const way of ways)
        outcomes.push(
          await outcome((await locks.open(way)).acquire(lockRequest('job', { ...ONCE, ...LONG }))),
        );
      expect(outcomes).toEqual(ways.map((_, index) => (index === 0 ? 'fine' : 'LOCK_BUSY')));
    }

    it.each(['db_재고', 'db_bücher'])('locks in the database %s, however it is given', async (name) => {
      const url = await createDatabase(name);
      await expectOneLock([...waysTo(url), { url: decodeURI(url) }]);
    });

    it('locks in such a schema, whatever the character set of the connection', async () => {
      const schema = 'db_在庫';
      if (isPostgres) await query(scene.url, `CREATE SCHEMA ${quote(schema)}`);
      else await createDatabase(schema);
      const ways = waysTo(scene.url, isPostgres ? {} : { charset: 'latin1' });
      const [withListener] = waysTo(scene.url).slice(2) as [{ pool: Pool }];
      const choose = isPostgres ? [`SET search_path = "${schema}"`] : [`USE ${schema}`, 'SET NAMES latin1'];
      withListener.pool.on((isPostgres ? 'connect' : 'connection') as 'connect', (connection) => {
        for (const statement of choose) void connection.query(statement);
      });
      await expectOneLock([...ways.map((way) => ({ ...way, schema })), withListener]);
    });
  });

  describe('keep-alive', () => {
    const option = isPostgres ? 'keepAliveInitialDelayMillis' : 'keepAliveInitialDelay';

    it.each([
      [{}, 10_000],
      [{ [option]: undefined, keepAlive: undefined }, 10_000],
      [{ [option]: 0 }, 10_000],
      [{ [option]: 3_000 }, 3_000],
    ])('with %p begins after %d ms, however the database is given', async (more, delay) => {
      const setKeepAlive = jest.spyOn(Socket.prototype, 'setKeepAlive');
      const ways = waysTo(scene.url, isPostgres ? more : { [option]: more[option] });
      for (const way of ways) await locks.open(way);
      expect(setKeepAlive.mock.calls).toEqual(Array(2 * ways.length).fill([true, delay]));
    });
  });

  describe("with an administrator's account, on a server that becomes read-only", () => {
    const leases = (): Promise<unknown> => query(scene.url, 'SELECT * FROM distributed_lock_lease');

    beforeEach(async () => {
      // A server that other tests share must stay writable.
      requireServer(id === 'postgres' ? 'postgresql' : id);
      if (id !== 'mysql') return;
      const [{ folder } = {}] = await query(scene.server.url, 'SELECT @@datadir AS folder');
      const root = await createConnection({ user: 'root', socketPath: join(String(folder), 'socket') });
      await root.query("GRANT ALL ON *.* TO 'lock' WITH GRANT OPTION");
      await root.end();
    });

    // Here, so that the server is writable before the test's database is dropped.
    afterEach(cleanUp);

    async function setReadOnly(setting: string, value: 'on' | 'off'): Promise<void> {
      if (value === 'on') cleanUps.push(() => setReadOnly(isPostgres ? setting : 'read_only', 'off'));
      if (!isPostgres) return void (await query(scene.server.url, `SET GLOBAL ${setting} = ${value}`));
      await query(scene.server.url, `ALTER SYSTEM SET ${setting} = ${value}`, 'SELECT pg_reload_conf()');
      await eventually('it is set', async () => {
        const [row] = await query(scene.server.url, `SHOW ${setting}`);
        return row?.[setting] === value;
      });
    }

    const settings = {
      postgres: ['default_transaction_read_only'],
      mariadb: ['read_only'],
      mysql: ['read_only', 'super_read_only'],
    }[id];

    it.each(settings)('grants, renews and writes nothing under %s, and recovers', async (setting) => {
      const ways = waysTo(scene.url);
      const takers = await Promise.all(ways.map((way) => locks.open(way)));
      const holders = await Promise.all(ways.map((way) => locks.open(way)));
      const held = await Promise.all(
        holders.map((lock, index) => lock.acquire(lockRequest(`held:${index}`, LONG))),
      );
      const released = await (await locks.open({ url: scene.url })).acquire(lockRequest('released', LONG));
      const before = await leases();

      await setReadOnly(setting, 'on');
      for (const lock of takers)
        await expect(lock.acquire(lockRequest('job', ONCE))).rejects.toThrow(READ_ONLY);
      for (const lease of held) await expect(lease.extend(DAY)).rejects.toThrow(READ_ONLY);
      await expect(released.release()).rejects.toThrow(READ_ONLY);
      expect(await leases()).toEqual(before);

      await cleanUps.pop()?.();
      for (const lease of held) await lease.extend(DAY);
      for (const lock of takers) await (await lock.acquire(lockRequest('released'))).release();
    });

    if (isPostgres) return;

    it('grants nothing that was waiting while the setting changed', async () => {
      const lock = await locks.open({ url: scene.url, timeout: 60_000 });
      const blocker = await createConnection(scene.url);
      cleanUps.push(() => blocker.end());
      const waits = (statement: string): Promise<void> =>
        eventually(`${statement} waits`, async () => {
          const sessions = await query(scene.url, 'SHOW FULL PROCESSLIST');
          return sessions.some(
            ({ Info, State }) => String(Info).includes(statement) && /^Waiting/.test(String(State)),
          );
        });
      await blocker.query('FLUSH TABLES WITH READ LOCK');
      const taking = lock.acquire(lockRequest('job', ONCE)).then(() => 'granted', String);
      await waits('INSERT INTO');
      cleanUps.push(() => setReadOnly('read_only', 'off'));
      await blocker.query('SET GLOBAL read_only = on');
      await blocker.query('UNLOCK TABLES');
      expect(await taking).toMatch(READ_ONLY);
    });

    it('refuses with every format of the binary log, and lets no replica evaluate that check', async () => {
      const logging = id === 'mysql' ? undefined : await startMariadb({ args: ['--log-bin'] });
      const url = logging?.url ?? scene.url;
      cleanUps.push(() => logging?.stop() ?? query(url, 'SET GLOBAL binlog_format = ROW, read_only = off'));
      for (const format of ['ROW', 'MIXED', 'STATEMENT']) {
        await query(url, `SET GLOBAL binlog_format = ${format}, read_only = off`, 'FLUSH BINARY LOGS');
        const lock = await locks.open({ url });
        const lease = await lock.acquire(lockRequest(format, ONCE));
        await lease.extend(DAY);
        await lease.release();

        const file = (await query(url, 'SHOW BINARY LOGS')).at(-1)?.['Log_name'];
        const events = await query(url, `SHOW BINLOG EVENTS IN '${String(file)}'`);
        const replayed = events
          .flatMap(({ Event_type, Info }) => (Event_type === 'Query' ? Info : []))
          .join();
        expect(replayed).not.toContain('read_only');
        expect([format, replayed.includes('ON DUPLICATE KEY')]).toEqual([format, format === 'STATEMENT']);

        await query(url, 'SET GLOBAL read_only = on');
        await expect(lock.acquire(lockRequest(format, ONCE))).rejects.toThrow(READ_ONLY);
        await locks.close();
      }
    });

    if (id === 'mysql') {
      it('calls a single read-only database so, too', async () => {
        const lock = await locks.open({ url: scene.url });
        cleanUps.push(() => query(scene.url, 'ALTER DATABASE READ ONLY = 0'));
        await query(scene.url, 'ALTER DATABASE READ ONLY = 1');
        await expect(lock.acquire(lockRequest('job', ONCE))).rejects.toThrow(READ_ONLY);
      });
    }

    it('moves to the new primary behind the same address, without a failed call', async () => {
      const primary = await DATABASES.find(({ database }) => database.toLowerCase() === id)?.start();
      if (primary === undefined) throw new Error(`There is no ${id}.`);
      cleanUps.push(() => primary.stop());
      cleanUps.push(() => locks.close());
      // The servers have different passwords, so both get the same further user.
      const setUp = ['CREATE USER IF NOT EXISTS moving', 'GRANT ALL ON `lock`.* TO moving'];
      await query(scene.server.url, ...setUp, 'GRANT ALL ON *.* TO moving');
      await query(primary.url, ...setUp);
      let { port } = scene.server;
      const stream = (): Socket => new Socket().connect(port, '127.0.0.1');
      const lock = await locks.open({ type: id, options: { stream, user: 'moving', database: 'lock' } });
      await (await lock.acquire(lockRequest('job', ONCE))).release();

      await setReadOnly('read_only', 'on');
      ({ port } = primary);
      await lock.acquire(lockRequest('job', { ...ONCE, ...LONG }));
      expect([await closedLocksIn(scene.server.url), await closedLocksIn(primary.url)]).toEqual([
        [],
        ['the row of job'],
      ]);
    });
  });
});
