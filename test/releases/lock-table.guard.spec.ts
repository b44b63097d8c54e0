import { execFile } from 'node:child_process';
import { randomBytes } from 'node:crypto';
import { promisify } from 'node:util';
import { Logger } from '@nestjs/common';
import type { LockRequest, LockStrategy } from 'nestjs-distributed-lock';
import { lockTableMigration } from 'nestjs-distributed-lock/sequelize';
import {
  FinishDistributedLockUpgrade1798156800001 as Finish,
  InstallDistributedLock1798156800000 as Install,
  SpeedUpDistributedLock1798243200000 as SpeedUp,
  SpeedUpDistributedLockRows1798329600000 as SpeedUpRows,
} from 'nestjs-distributed-lock/typeorm';
import { Sequelize } from 'sequelize';
import { type DataSource, EntitySchema, type MigrationInterface, type QueryRunner } from 'typeorm';
import { runCommand } from '../../libs/lock/src/cli/command-dispatcher';
import { fenceOf } from '../../libs/lock/src/sql/fence';
import { lockTableIn } from '../../libs/lock/src/sql/lock-table';
import { MARIADB } from '../../libs/lock/src/sql/mariadb/mariadb';
import { MYSQL } from '../../libs/lock/src/sql/mysql/mysql';
import { POSTGRES } from '../../libs/lock/src/sql/postgres/postgres';
import { runStatements } from '../../libs/lock/src/sql/statement-script';
import { eventually } from '../support/eventually';
import { cachePassword } from '../support/servers/mysql-server';
import { requireServer } from '../support/servers/server-package';
import { shareOf } from '../support/servers/twins';
import { describeOnDatabases, outcome, lockRequest } from '../support/typeorm/lock-bench';
import {
  insertRow,
  LAST_RELEASE,
  type Orm,
  type Release,
  RELEASES,
  type Row,
  rowsOf,
  runMigration,
  runScript,
  storedDataOf,
  type StoredFences,
  type StoredTable,
  SUPPORT,
} from './stored-data';

/** As the documentation of preview-2 has it. */
const FIVE_COLUMNS = `CREATE TABLE distributed_lock (id varchar(64) NOT NULL PRIMARY KEY, name varchar(1024) NOT NULL,
  token bigint NOT NULL, fenced_by varchar(16) NOT NULL, taken_at bigint NOT NULL)`;

/** Far ahead of the clock, so that only the stored sequence can explain a higher token. */
const LAST_TOKEN = 8_000_000_000_000_000;

const Place = new EntitySchema({
  name: 'place',
  columns: { name: { type: 'varchar', length: 40, primary: true } },
});

/** The migrations of 0.14.0 leave such a table at version 2, and add the routines of version 3. */
const HALF_UPGRADED = 'preview-2 and then 0.14.0';

const sinceVersion = (version: number) => RELEASES.filter((release) => SUPPORT[release].lockTable >= version);

beforeAll(() => void Logger.overrideLogger(false));

describeOnDatabases('the lock table', (bench, isPostgres, isMysql) => {
  const word = isPostgres ? 'postgres' : isMysql ? 'mysql' : 'mariadb';
  const releases: readonly string[] = RELEASES.filter((release) => SUPPORT[release].databases.includes(word));
  const ofVersion2 = isMysql ? [] : ['preview-2', HALF_UPGRADED];
  const origins = [...new Set([...releases, ...ofVersion2, 'five columns'])];
  const tableOf = (release: string) => storedDataOf(release)[word] as StoredTable;
  const fencesOf = (orm: Orm, release = 'preview-4') =>
    storedDataOf(release).fences?.[`${orm} in ${word}`] as StoredFences;
  const existing = (...wanted: string[]) =>
    wanted.filter((origin) => ['nothing', ...origins].includes(origin));
  let url: string;
  const sql = (text: string) => runScript(url, text);
  const open = (more: object = {}) => bench.openDataSource({ more: { url, entities: [], ...more } });
  const strategyOn = async (more?: object) => bench.strategy({ connectTimeout: 10_000 }, await open(more));

  async function createDatabase(options = isPostgres ? '' : 'CHARACTER SET utf8mb4') {
    const name = `db_${randomBytes(6).toString('hex')}`;
    await bench.dataSource.query(`CREATE DATABASE ${name} ${options}`);
    url = new URL(`/${name}`, bench.server.url).href;
  }

  async function createUser() {
    const name = `App-${randomBytes(4).toString('hex')}`;
    await sql(
      isPostgres ? `CREATE USER "${name}" PASSWORD 'secret'` : `CREATE USER '${name}' IDENTIFIED BY 'secret'`,
    );
    const own = Object.assign(new URL(url), { username: name, password: 'secret' }).href;
    if (isMysql) await cachePassword(own);
    return { name, url: own };
  }

  async function script(...args: string[]) {
    let text = '';
    const print = (more: string) => void (text += more);
    expect(
      await runCommand(['schema', word, ...args], { environment: {}, version: '', print, say: print }),
    ).toBe(0);
    return text;
  }

  /** The console of MariaDB serves MySQL, too. */
  async function runInConsole(text: string) {
    if (isMysql) requireServer('mariadb');
    const { hostname, port, username, password, pathname } = new URL(url);
    const [client, ...args] = isPostgres
      ? ['psql', '-X', '-v', 'ON_ERROR_STOP=1', url]
      : [
          'mariadb',
          '--no-defaults',
          '-h',
          hostname,
          '-P',
          port,
          '-u',
          username,
          `-p${password}`,
          pathname.slice(1),
        ];
    const running = promisify(execFile)(client, args);
    running.child.stdin?.end(text);
    await running;
  }

  async function migrate(migration: MigrationInterface, way: 'up' | 'down' = 'up', more?: object) {
    await (await open(more)).transaction((manager) => migration[way](manager.queryRunner as QueryRunner));
  }

  async function restore(origin: string): Promise<void> {
    if (origin === 'nothing') return;
    if (origin === HALF_UPGRADED) {
      await restore('preview-2');
      return runMigration(url, tableOf('0.14.0').migration);
    }
    const insert = (row: Row) => insertRow(url, 'distributed_lock', row);
    if (origin === 'five columns') {
      await sql(FIVE_COLUMNS);
      await insert({ ...fenceOf({ key: 'fenced', token: 7 }), fenced_by: 'lease', taken_at: Date.now() });
      return;
    }
    const { migration, rows } = tableOf(origin);
    await runMigration(url, migration);
    for (const row of rows) await insert(row);
    await sql(`UPDATE distributed_lock SET held_until = ${Date.now() + 3_600_000} WHERE held_until > 0`);
    await sql(
      {
        postgres: `SELECT setval('distributed_lock_${SUPPORT[origin as Release].lockTable < 3 ? 'token' : 'sequence'}', ${LAST_TOKEN})`,
        mariadb: `SELECT setval(distributed_lock_token, ${LAST_TOKEN})`,
        mysql: `INSERT INTO distributed_lock_token VALUES (${LAST_TOKEN}, 0)`,
      }[word],
    );
  }

  /** The text of each routine as the server has stored it, by name. */
  async function routines() {
    const found = await sql(
      isPostgres
        ? "SELECT proname AS name, pg_get_functiondef(oid) AS text FROM pg_proc WHERE proname LIKE 'distributed_lock%'"
        : 'SELECT ROUTINE_NAME AS name FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA = DATABASE()',
    );
    const texts: Row = {};
    for (const { name, text } of found)
      texts[name] = isPostgres ? text : (await sql(`SHOW CREATE PROCEDURE ${name}`))[0]['Create Procedure'];
    return texts;
  }

  async function tokenOf(strategy: LockStrategy, key: string, request?: Partial<LockRequest>) {
    const lease = await strategy.acquire(lockRequest(key, request));
    await lease.transaction?.commit();
    await lease.release();
    return Number(lease.token);
  }

  function fence(dataSource: DataSource, key: string, token: number) {
    const request = { fences: [{ key, token }], signal: new AbortController().signal };
    return outcome(bench.transactions({}, dataSource).run(request, () => Promise.resolve()));
  }

  const executesText = async () => 'distributed_lock_take' in (await routines());

  async function expectIntact(origin: string, rows: Row[]) {
    const kept = (await rowsOf(url)).filter(({ name }) => name !== 'other');
    expect(kept).toMatchObject(rows);
    const strategy = await strategyOn();
    const hadLocks = origin !== 'five columns';
    expect(await tokenOf(strategy, 'other')).toBeGreaterThan(hadLocks ? LAST_TOKEN : 0);
    if (hadLocks) expect(await outcome(tokenOf(strategy, 'job', { waitTime: 0 }))).toBe('LOCK_BUSY');
    const token = Number(rows.find(({ name }) => name === 'fenced')?.token);
    expect(await fence(await open(), 'fenced', token - 1)).toBe('LOCK_STALE');
  }

  beforeEach(() => {
    bench.needsOwnServer();
    return createDatabase();
  });

  const ways: Record<string, () => Promise<unknown>> = {
    Install: () => migrate(new Install()),
    Finish: () => migrate(new Finish()),
    SpeedUpRows: () => migrate(new SpeedUpRows()),
    synchronize: async () => (await strategyOn({ synchronize: true })).connect?.(),
    script: async () => (isMysql ? runInConsole : sql)(await script()),
  };

  describe.each(Object.entries(ways))('by %s', (way, install) => {
    if (isMysql && way !== 'Install' && way !== 'Finish') {
      it('gets the procedures of version 5, and still records version 3', async () => {
        await restore('preview-3');
        await install();
        const recorded =
          await sql(`SELECT ROUTINE_NAME AS name, ROUTINE_COMMENT AS version FROM information_schema.ROUTINES
          WHERE ROUTINE_SCHEMA = DATABASE() AND ROUTINE_COMMENT <> '' AND SECURITY_TYPE = 'INVOKER' ORDER BY 1`);
        expect(recorded).toEqual([
          { name: 'distributed_lock_acquire_v5', version: '5' },
          { name: 'distributed_lock_fence', version: '4' },
          { name: 'distributed_lock_grant', version: '3' },
        ]);
      });
    }

    // The manual teaches `Install`, so that meets every origin even in the short matrix.
    const others = Object.keys(ways).slice(1);
    const tried = way === 'Install' ? origins : shareOf(origins, others.indexOf(way), others.length);

    it.each(tried)('keeps the rows, tokens and holdAtLeast of %s', async (origin) => {
      await restore(origin);
      const rows = await rowsOf(url);
      await install();
      await install();
      await expectIntact(origin, rows);
      // `synchronize` leaves a table alone that records its version.
      expect(await executesText()).toBe(way === 'synchronize' && origin === HALF_UPGRADED);
    });

    it.each(['nothing', isMysql ? 'five columns' : 'preview-1', 'preview-3'])(
      'is installed on %s by ten servers at once',
      async (origin) => {
        await restore(origin);
        await Promise.all(Array.from({ length: 10 }, install));
        expect(await tokenOf(await strategyOn(), 'other')).toBeGreaterThan(0);
        expect(await executesText()).toBe(false);
      },
    );

    it('is refused if it has a later version', async () => {
      await install();
      await sql(
        isPostgres
          ? "CREATE OR REPLACE FUNCTION distributed_lock_version() RETURNS int LANGUAGE sql AS 'SELECT 4'"
          : "ALTER PROCEDURE distributed_lock_grant COMMENT '4'",
      );
      await expect(install()).rejects.toThrow(/version.*nestjs-distributed-lock/);
      await expect((await strategyOn()).connect?.()).rejects.toThrow('has version 4');
    });
  });

  it.each(
    [
      ['preview-1', 'version 1'],
      ['five columns', 'only the columns'],
    ].filter(([origin]) => existing(origin).length > 0),
  )('names the missing step for %s', async (origin, problem) => {
    await restore(origin);
    await expect((await strategyOn()).connect?.()).rejects.toThrow(
      new RegExp(`${problem}.*${Install.name}.*schema ${word}`),
    );
  });

  it.each(existing('nothing', ...sinceVersion(2)))(
    'locks mapped rows with any characters, installed on %s',
    async (origin) => {
      await restore(origin);
      const dataSource = await open({ entities: [Place], synchronize: true });
      const names = ['서울', "it's $$ a \\ ?", 'é $$ \\'];
      await dataSource.getRepository(Place).insert(names.map((name) => ({ name })));
      const strategy = bench.strategy({ resources: { place: Place }, maxConnections: 1 }, dataSource);
      const calls = [...names, '부산'].map((name) => outcome(tokenOf(strategy, `place:${name}`)));
      expect(await Promise.all(calls)).toEqual(['fine', 'fine', 'fine', 'LOCK_TARGET_NOT_FOUND']);
    },
  );

  describe.each(['nothing', ...origins])('with the printed rights, on %s in latin1', (origin) => {
    it('locks, fences and releases Korean keys', async () => {
      await createDatabase(
        isPostgres
          ? "ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0"
          : 'CHARACTER SET latin1',
      );
      await restore(origin);
      const user = await createUser();
      await runInConsole(await script('--user', user.name));
      const dataSource = await open({ url: user.url });
      const strategy = bench.strategy({}, dataSource);
      await strategy.connect?.();
      await strategy.acquire(lockRequest('정산:서울', { holdAtLeast: 60_000 }));
      expect(await tokenOf(strategy, '정산:부산')).toBeGreaterThan(0);
      expect((await strategy.inspect?.('정산:서울'))?.held).toBe(true);
      expect(await strategy.forceRelease?.('정산:서울')).toBe(true);
      expect([await fence(dataSource, '재고', 2), await fence(dataSource, '재고', 1)]).toEqual([
        'fine',
        'LOCK_STALE',
      ]);
    });
  });

  it('fences Korean keys in five columns of latin1, without a migration', async () => {
    await createDatabase(
      isPostgres
        ? "ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0"
        : 'CHARACTER SET latin1',
    );
    await sql(FIVE_COLUMNS);
    const database = { postgres: POSTGRES, mariadb: MARIADB, mysql: MYSQL }[word];
    await (
      await open()
    ).transaction(async (manager) => {
      const run = async (text: string) => [{ command: '', rows: await manager.query<Row[]>(text) }];
      await runStatements(
        database.fence(lockTableIn(database), fenceOf({ key: '재:1', token: 1 }), 10_000, false),
        {
          run,
          runAside: run,
        },
      );
    });
    expect(await rowsOf(url)).toMatchObject([{ name: '%EC%9E%AC:1' }]);
  });

  if (!isPostgres) {
    it('follows the server when the data source has the other type', async () => {
      const other = { type: isMysql ? 'mariadb' : 'mysql' };
      await migrate(new Install(), 'up', other);
      await (await strategyOn(other)).acquire(lockRequest('held'));
      expect((await (await strategyOn(other)).inspect?.('held'))?.held).toBe(true);
      expect(await (await strategyOn(other)).forceRelease?.('held')).toBe(true);
      expect(await fence(await open(other), 'fenced', 1)).toBe('fine');
      const unfenced = { fences: [], signal: new AbortController().signal };
      expect(await bench.transactions({}, await open(other)).run(unfenced, async () => 1)).toBe(1);
    });
  }

  // MySQL keeps a procedure that exists, and processes of both releases call the same routines.
  it(`creates routines with the text of ${LAST_RELEASE}`, async () => {
    await restore(LAST_RELEASE);
    const unused = ['distributed_lock_acquire', 'distributed_lock_try'];
    const released = Object.entries(await routines()).filter(([name]) => !unused.includes(name));
    await createDatabase();
    await migrate(new SpeedUpRows());
    expect(released.length).toBeGreaterThan(2);
    expect(await routines()).toEqual(Object.fromEntries(released));
  });

  it.each(['CreateDistributedLock1767225600000', 'SpeedUpDistributedLockCommits1798416000000'])(
    'runs migrations beside a record of %s, and reverts once that is deleted',
    async (name) => {
      await restore('0.3.0');
      const rows = await rowsOf(url);
      await (await open({ migrations: [Install] })).runMigrations();
      await insertRow(url, 'migrations', { timestamp: name.slice(-13), name });
      const dataSource = await open({ migrations: [Install, SpeedUpRows] });
      expect(await dataSource.runMigrations()).toMatchObject([{ name: SpeedUpRows.name }]);
      await dataSource.undoLastMigration();
      await expect(dataSource.undoLastMigration()).rejects.toThrow(`No migration ${name} was found`);
      await sql(`DELETE FROM migrations WHERE name = '${name}'`);
      await dataSource.undoLastMigration();
      expect(await sql('SELECT name FROM migrations')).toEqual([]);
      await expectIntact('0.3.0', rows);
    },
  );

  it('creates the stored table with the migration for Sequelize', async () => {
    const sequelize = new Sequelize(url);
    const query = jest.spyOn(sequelize, 'query').mockResolvedValue([[], 0]);
    await lockTableMigration.up(sequelize);
    expect(query.mock.calls).toEqual([[fencesOf('sequelize').creation]]);
  });

  it.each(sinceVersion(3))('works as %s has left it, without a migration', async (origin) => {
    await restore(origin);
    await expectIntact(origin, await rowsOf(url));
  });

  it.each(RELEASES.flatMap((release) => SUPPORT[release].orms?.map((orm) => [release, orm] as const) ?? []))(
    'keeps the fences that %s wrote with %s',
    async (release, orm) => {
      const { creation, rows } = fencesOf(orm, release);
      await sql(creation);
      for (const row of rows) await insertRow(url, 'distributed_lock', row);
      await migrate(new SpeedUp());
      expect(await rowsOf(url)).toMatchObject(rows);
      expect(await fence(await open(), 'fenced', Number(rows[0].token) - 1)).toBe('LOCK_STALE');
    },
  );

  if (isMysql) return;

  it.each(ofVersion2)('works as %s has left it, and warns of version 2', async (origin) => {
    await restore(origin);
    const warn = jest.spyOn(Logger.prototype, 'warn');
    await (await strategyOn()).connect?.();
    const warnings = warn.mock.calls.flat().join();
    warn.mockRestore();
    expect(warnings).toMatch(
      new RegExp(`has version 2.*${Finish.name}: see "Upgrade the library" in docs/production.md`),
    );
    await expectIntact(origin, await rowsOf(url));
    expect(await executesText()).toBe(true);
  });

  /** A user with the rights that locks need on version 2. */
  async function createUserOfVersion2() {
    const user = await createUser();
    const rights = isPostgres
      ? ['SELECT, UPDATE ON SEQUENCE distributed_lock_token', 'EXECUTE ON FUNCTION distributed_lock_take']
      : [
          'SELECT, INSERT ON distributed_lock_token',
          ...['take', 'end'].map((part) => `EXECUTE ON PROCEDURE distributed_lock_${part}`),
        ];
    for (const right of ['SELECT, INSERT, UPDATE, DELETE ON distributed_lock', ...rights])
      await sql(`GRANT ${right} TO ${isPostgres ? `"${user.name}"` : `'${user.name}'`}`);
    return user;
  }

  if (!isPostgres) {
    it('refuses a user of version 2 between the upgrade and the printed rights', async () => {
      await restore('preview-2');
      const user = await createUserOfVersion2();
      const strategy = await strategyOn({ url: user.url });
      await tokenOf(strategy, 'other');
      await migrate(new Install());
      await expect(tokenOf(strategy, 'other')).rejects.toMatchObject({
        code: 'LOCK_CONFIGURATION',
        message: expect.stringMatching(/grant this user EXECUTE.*schema mariadb --user NAME/) as string,
      });
      await sql(await script('--user', user.name));
      expect(await tokenOf(strategy, 'other')).toBeGreaterThan(LAST_TOKEN);
    });
  }

  it('excludes and serves running calls while its version changes', async () => {
    await restore('preview-2');
    const user = await createUserOfVersion2();
    // MariaDB can't grant a procedure before it exists.
    if (!isPostgres) await sql(`GRANT EXECUTE ON * TO '${user.name}'`);
    const tokens: number[] = [];
    let inside = 0;
    let isOver = false;
    const contend = async (strategy: LockStrategy) => {
      while (!isOver) {
        const lease = await strategy.acquire(lockRequest('hot'));
        expect((inside += 1)).toBe(1);
        tokens.push(Number(lease.token));
        await new Promise((resolve) => setTimeout(resolve, 10));
        inside -= 1;
        await lease.transaction?.commit();
        await lease.release();
      }
    };
    const strategies = await Promise.all([1, 2, 3].map(() => strategyOn({ url: user.url })));
    const change = async () => {
      await eventually('calls get the lock', () => isOver || tokens.length > 20);
      await migrate(new Install());
      const before = tokens.length;
      await eventually('calls still get the lock', () => isOver || tokens.length > before + 20);
    };
    await Promise.all(
      [change(), ...[...strategies, ...strategies].map(contend)].map((part) =>
        part.finally(() => (isOver = true)),
      ),
    );
    expect(tokens).toEqual([...new Set(tokens)].sort((one, other) => one - other));
  });

  if (!isPostgres) return;

  it.each([
    ['the option schema', { schema: "Shop's" }],
    ['the search path', { extra: { options: `-c search_path="Shop's",public` } }],
  ])('shares no lock with another application, by %s', async (_way, own) => {
    await restore('preview-2');
    await sql(`CREATE SCHEMA "Shop's"; CREATE SCHEMA third; ${await script('--schema', 'third')}`);
    await migrate(new Install(), 'up', own);
    const strategies = await Promise.all([{}, { schema: 'third' }, own].map(strategyOn));
    for (const strategy of strategies) await strategy.acquire(lockRequest('report', { waitTime: 0 }));
    const sameTable = await strategyOn({ schema: "Shop's" });
    expect(await outcome(tokenOf(sameTable, 'report', { waitTime: 0 }))).toBe('LOCK_BUSY');
    await sameTable.forceRelease?.('report');
    const held = strategies.map(async (strategy) => (await strategy.inspect?.('report'))?.held);
    expect(await Promise.all(held)).toEqual([true, true, false]);
  });

  it('lets no other role call its functions, whatever the defaults of the host', async () => {
    await sql(
      `CREATE ROLE anon; ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO anon; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO anon`,
    );
    await migrate(new Install());
    const rights =
      await sql(`SELECT has_function_privilege('anon', oid, 'EXECUTE') OR has_table_privilege('anon', 'distributed_lock', 'UPDATE') AS may
      FROM pg_proc WHERE proname LIKE 'distributed_lock%'`);
    expect(rights).toEqual(Array(3).fill({ may: false }));
  });

  it('gives no token with the old keys after the script of version 2 has run again', async () => {
    await migrate(new Install());
    await runMigration(url, tableOf('preview-2').migration);
    await expect(sql("SELECT distributed_lock_take(1, 'id', '', 1, 1000, 0, 0, '')")).rejects.toThrow(
      'last_value',
    );
  });
});
