import { inspect } from 'node:util';
import { createPool } from 'mysql2';
import { Client, Pool } from 'pg';
import { eventually } from '../../support/eventually';
import { startMariadb } from '../../support/servers/mariadb-server';
import { describeOnSql, query, SqlLocks, type SqlScene } from '../../support/sql-locks';
import { TcpProxy } from '../../support/tcp-proxy';
import { outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { freePort } from '../../../demo/databases/free-port';

const ONCE = { waitTime: 0 };

/** A pool of one connection, whose options and sessions differ from the defaults in all that could matter. */
function oddPool({ url, isPostgres }: SqlScene, home: string) {
  if (isPostgres) {
    const { hostname: host, port, username: user, password, pathname } = new URL(url);
    const pool = new Pool({
      ...{ host, port: Number(port), user, password, database: pathname.slice(1), max: 1 },
      options: '-c default_transaction_isolation=serializable -c timezone=Pacific/Kiritimati',
      types: { getTypeParser: () => () => 'parsed' },
    });
    pool.on('connect', (client) => void client.query(`SET search_path = ${home}`));
    return { pool, take: () => pool.connect(), end: () => pool.end() };
  }
  const core = createPool({
    ...{ uri: url, connectionLimit: 1, rowsAsArray: true, nestTables: true, flags: ['-FOUND_ROWS'] },
    typeCast: (field) => (field.string(), 'parsed'),
    queryFormat: (sql) => sql.replace(/:one/g, 'replaced'),
  });
  core.on('connection', (connection) => {
    connection.query(`USE ${home}`);
    connection.query("SET autocommit = 0, time_zone = '+13:00', sql_mode = 'ANSI', sql_select_limit = 0");
    connection.query('SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE');
  });
  const pool = core.promise();
  return { pool, take: () => pool.getConnection(), end: () => pool.end() };
}

describeOnSql('the connections of sqlLock', (scene) => {
  const { locks, isPostgres } = scene;

  it('work beside a pool that is used up and has odd settings, and never end it', async () => {
    const schema = isPostgres ? 'home' : new URL(await scene.createDatabase()).pathname.slice(1);
    if (isPostgres) await query(scene.url, 'CREATE SCHEMA home');
    const { pool, take, end } = oddPool(scene, schema);
    const used = await take();
    await (used as { query(sql: string): Promise<unknown> }).query('BEGIN');
    const [lock, other] = [await locks.open({ pool }), await locks.open({ url: scene.url, schema })];
    const lease = await lock.acquire(lockRequest('job:one', ONCE));
    await lease.extend(600_000);
    const [holder] = (await other.inspect('job:one')).holders;
    expect([holder?.token, Math.round(Number(holder?.remaining) / 600_000)]).toEqual([lease.token, 1]);
    expect(await lock.list({ limit: 5 })).toMatchObject([
      { key: 'job:one', holders: [{ token: lease.token }] },
    ]);
    await lock.close();
    expect(await outcome(other.acquire(lockRequest('job:one', ONCE)))).toBe('fine');
    used.release();
    (await take()).release();
    await end();
  });

  it("take the driver's options in place of a url", async () => {
    const { hostname: host, port, username: user, password, pathname } = new URL(scene.url);
    const options = { host, port: Number(port), user, password, database: pathname.slice(1) };
    await (await locks.open({ type: scene.id, options })).acquire(lockRequest('job'));
    expect(await (await locks.open({ url: scene.url })).inspect('job')).toMatchObject({ held: true });
  });

  it('are replaced when the server ends them while they are idle', async () => {
    const lock = await locks.open({ url: scene.url });
    const lease = await lock.acquire(lockRequest('job', { ttl: 600_000 }));
    const others = isPostgres
      ? "SELECT pid AS id FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
      : 'SELECT id AS id FROM information_schema.processlist WHERE db = DATABASE() AND id <> connection_id()';
    const sessions = await query(scene.url, others);
    expect(sessions).toHaveLength(2);
    const end = (id: number): string => (isPostgres ? `SELECT pg_terminate_backend(${id})` : `KILL ${id}`);
    await query(scene.url, ...sessions.map(({ id }) => end(Number(id))));
    await eventually('they have ended', async () => (await query(scene.url, others)).length === 0);
    await lease.extend(900_000);
    expect(await outcome(lock.acquire(lockRequest('other', ONCE)))).toBe('fine');
    await lock.close();
    await eventually('the new ones have ended', async () => (await query(scene.url, others)).length === 0);
  });

  it('let the application start while the server is silent, and serve waiters when it answers', async () => {
    const proxy = await TcpProxy.open(scene.server);
    proxy.fallSilent();
    const url = Object.assign(new URL(scene.url), { port: proxy.port }).href;
    const lock = await locks.open({ url, timeout: '1s' });
    expect(scene.log).toEqual([expect.stringMatching(/sqlLock can't use .*no answer within 1000 ms/)]);
    const outcomes = await Promise.all(
      ['job', 'job', 'other'].map((key) => outcome(lock.acquire(lockRequest(key, ONCE)))),
    );
    expect(outcomes).toEqual(Array(3).fill('LOCK_UNAVAILABLE'));
    const waiting = outcome(lock.acquire(lockRequest('job', { waitTime: 60_000 })));
    proxy.speakAgain();
    expect(await waiting).toBe('fine');
    await lock.close();
    await proxy.close();
  });

  it.each(['before', 'after'])(
    'fail no call by a login that is older than it, %s the table was found',
    async (when) => {
      const proxy = await TcpProxy.open(scene.server);
      const url = Object.assign(new URL(scene.url), { port: proxy.port }).href;
      const lock = locks.build({ url, timeout: '60s' });
      if (when === 'after') await lock.connect();
      const opened = proxy.opened;
      proxy.fallSilent();
      proxy.cut();
      const earlier = ['one', 'two'].map((key) => outcome(lock.acquire(lockRequest(key, ONCE))));
      await eventually('a login is on its way', () => proxy.opened > opened);
      const later = outcome(lock.acquire(lockRequest('job', ONCE)));
      proxy.cut();
      proxy.speakAgain();
      const outcomes = [await earlier[0], await later];
      await lock.close();
      await proxy.close();
      expect(outcomes).toEqual(['LOCK_UNAVAILABLE', 'fine']);
    },
  );

  it('let a call end at its abort while the server is silent', async () => {
    const proxy = await scene.openProxy();
    const lock = await locks.open({ url: proxy.url, timeout: 600_000 });
    proxy.cause('fall silent', /INSERT/);
    const abort = new AbortController();
    const call = outcome(lock.acquire(lockRequest('job', { signal: abort.signal })));
    await eventually('the take is on its way', () => proxy.pending === 0);
    abort.abort(new Error('enough'));
    expect(await call).toBe('enough');
    // The shutdown doesn't wait for the silent server either.
    await lock.close();
  });

  it('fail as unavailable with the reason and without the password', async () => {
    const wrongLogin = Object.assign(new URL(scene.url), { password: 'hunter2' });
    const nobodyThere = Object.assign(new URL(wrongLogin), { host: `127.0.0.1:${await freePort()}` });
    for (const [{ href: url }, reason] of [
      [wrongLogin, /password/],
      [nobodyThere, /ECONNREFUSED/],
    ] as const) {
      const error: unknown = await (
        await locks.open({ url })
      )
        .acquire(lockRequest('job', ONCE))
        .catch((e: unknown) => e);
      expect(error).toMatchObject({ code: 'LOCK_UNAVAILABLE', key: 'job', strategy: 'sql' });
      expect(String(error)).toMatch(reason);
      expect(inspect([error, scene.log], { depth: 10 })).not.toContain('hunter2');
    }
  });

  if (!isPostgres) return;

  it('give right answers under contention where transactions are serializable', async () => {
    const options = { options: '-c default_transaction_isolation=serializable' };
    const servers = await Promise.all([1, 2, 3, 4].map(() => locks.open({ url: scene.url, options })));
    for (let round = 0; round < 20; round += 1) {
      const outcomes = await Promise.all(
        servers.map((lock) => outcome(lock.acquire(lockRequest(`job:${round}`, ONCE)))),
      );
      expect(outcomes.sort()).toEqual(['LOCK_BUSY', 'LOCK_BUSY', 'LOCK_BUSY', 'fine']);
    }
  });

  it('leave at most one session each waiting for a table that is locked', async () => {
    await locks.open({ url: scene.url });
    const lock = await locks.open({ url: scene.url, timeout: 1_000 });
    const blocker = new Client({ connectionString: scene.url });
    await blocker.connect();
    await blocker.query('BEGIN; LOCK TABLE distributed_lock_lease');
    for (let call = 0; call < 3; call += 1)
      expect(await outcome(lock.inspect('job'))).toBe('LOCK_UNAVAILABLE');
    const waiting =
      "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    await eventually('the others give up', async () => (await query(scene.url, waiting)).length <= 1);
    await blocker.end();
  });

  it('call a read-only database unavailable, never busy, and work after its promotion', async () => {
    const holder = await locks.open({ url: scene.url });
    const lease = await holder.acquire(lockRequest('job'));
    const set = `ALTER DATABASE ${new URL(scene.url).pathname.slice(1)} SET default_transaction_read_only =`;
    await query(scene.server.url, `${set} on`);
    const lock = await locks.open({ url: scene.url });
    await expect(lock.acquire(lockRequest('job', { waitTime: 200 }))).rejects.toThrow(
      /unavailable.*read-only.*primary/,
    );
    await query(scene.server.url, `${set} off`);
    await lease.release();
    expect(await outcome(lock.acquire(lockRequest('job', ONCE)))).toBe('fine');
  });
});

it('sqlLock refuses a replica of MariaDB, though its account may write there', async () => {
  const { url } = await startMariadb({ args: ['--read-only'] });
  const locks = new SqlLocks();
  const lock = await locks.open({ url });
  await expect(lock.acquire(lockRequest('job', ONCE))).rejects.toThrow(
    /unavailable.*read-only.*address of the primary\.$/,
  );
  await query(url, 'SET GLOBAL read_only = 0');
  expect(await outcome(lock.acquire(lockRequest('job', ONCE)))).toBe('fine');
  await locks.close();
});
