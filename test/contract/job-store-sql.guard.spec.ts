import { randomBytes } from 'node:crypto';
import type { LockStrategy } from 'nestjs-distributed-lock';
import { schemaScript } from '../../libs/lock/src/cli/schema-script';
import { jobStoreOf, type JobStore } from '../../libs/lock/src/contracts/internal/job-store';
import { command } from '../managed/support';
import { eventually } from '../support/eventually';
import { cachePassword } from '../support/servers/mysql-server';
import { startPgbouncer } from '../support/servers/pgbouncer-server';
import { describeOnSql, query } from '../support/sql-locks';
import { outcome, lockRequest } from '../support/typeorm/lock-bench';
import { DAY, itKeepsJobRecords, newId, textsIn } from './job-store.cases';

const storeOf = (strategy: LockStrategy): JobStore => jobStoreOf(strategy) as JobStore;

describeOnSql('the records of jobs', (scene) => {
  const { locks, isPostgres } = scene;
  const open = (options = {}): JobStore =>
    storeOf(locks.build({ url: scene.url, timeout: 60_000, ...options }));
  const rows = () => query(scene.url, 'SELECT record FROM distributed_lock_job');

  async function migrate(table: 'leases' | 'jobs', ...users: string[]): Promise<void> {
    const script = {
      action: 'schema',
      database: scene.id,
      schema: undefined,
      finish: false,
      users,
    } as const;
    await query(scene.url, ...schemaScript({ ...script, [table]: true }).split(/\n(?=-- Creates|-- The)/));
  }

  /** A user who may not create tables. */
  async function createUser(): Promise<{ user: string; url: string }> {
    const user = `app_${randomBytes(4).toString('hex')}`;
    await query(
      scene.url,
      `CREATE USER ${user} ${isPostgres ? 'PASSWORD' : 'IDENTIFIED BY'} 'secret'`,
      ...(isPostgres ? ['REVOKE CREATE ON SCHEMA public FROM PUBLIC'] : []),
    );
    const url = Object.assign(new URL(scene.url), { username: user, password: 'secret' }).href;
    if (scene.id === 'mysql') await cachePassword(url);
    return { user, url };
  }

  itKeepsJobRecords(open);

  it('get no table and no connection from locks, and no table from a list', async () => {
    const proxy = await scene.openProxy();
    const strategy = await locks.open({ url: proxy.url, timeout: 60_000, idleTimeout: Infinity });

    await (await strategy.acquire(lockRequest('stock:1'))).release();
    expect([proxy.opened, proxy.sent.filter((text) => text.includes('lock_job'))]).toEqual([2, []]);

    expect(await storeOf(strategy).list()).toEqual([]);
    await expect(rows()).rejects.toThrow(/exist/);
  });

  it('get their table again after it was dropped, unless createTable is false', async () => {
    const [store, careful] = [open(), open({ createTable: false })];
    await store.read(newId());
    expect(await careful.list()).toEqual([]);
    await query(scene.url, 'DROP TABLE distributed_lock_job');

    await expect(careful.read(newId())).rejects.toThrow(/createTable: false.*distributed_lock_job.*--jobs/);
    await expect(careful.list()).rejects.toMatchObject({ code: 'LOCK_CONFIGURATION' });
    await store.replace(newId(), undefined, 'a', DAY);
    expect(await textsIn(careful)).toEqual(['a']);
  });

  it('name the script to a user who may not create tables, and work after it', async () => {
    const { user, url } = await createUser();
    await migrate('leases', user);
    const strategy = await locks.open({ url, timeout: 60_000 });
    const store = storeOf(strategy);
    const refusal = {
      code: 'LOCK_CONFIGURATION',
      message: expect.stringMatching(/denied.*--jobs/) as string,
    };

    await expect(store.read(newId())).rejects.toMatchObject(refusal);
    await expect(store.list()).rejects.toMatchObject(refusal);
    await migrate('jobs');
    await expect(store.read(newId())).rejects.toMatchObject(refusal);
    expect(await outcome(strategy.acquire(lockRequest('job')))).toBe('fine');
    await migrate('jobs', user);

    expect(await store.replace(newId(), undefined, 'a', DAY)).toBe(true);
  });

  it('show an overdue job to a monitor that may only read them', async () => {
    const [id, at] = [newId(), Date.now() - DAY];
    const times = {
      since: 0,
      usedUntil: 0,
      skew: 0,
      keepUntil: at + 30 * DAY,
      due: { at, tick: { at, until: at + DAY } },
    };
    const jobs = [{ label: 'Settlement.settle', strategy: 'sql', schedule: 'daily', runs: [], ...times }];
    await open().replace(id, undefined, JSON.stringify({ id, key: 'settle', jobs }), DAY);
    await migrate('leases');
    const { user, url } = await createUser();
    await query(scene.url, `GRANT SELECT ON distributed_lock_job TO ${user}`);

    const { code, printed } = await command(['jobs', '--timeout', '1m', '--url', url]);

    expect([code, printed]).toEqual([5, expect.stringMatching(/^settle is overdue/)]);
  });

  it('hold up no lock and no renewal while their statement gets no answer', async () => {
    const proxy = await scene.openProxy();
    const strategy = await locks.open({ url: proxy.url, timeout: 600_000 });
    proxy.cause('fall silent', /distributed_lock_job/);
    const reading = outcome(storeOf(strategy).read(newId()));
    await eventually('it was sent', () => proxy.pending === 0);

    const lease = await strategy.acquire(lockRequest('stock:1'));
    await lease.extend(60_000);
    await lease.release();

    await strategy.close();
    expect(await reading).toBe('LOCK_UNAVAILABLE');
  });

  it('close their connection when idle, and are purged after they expire', async () => {
    const proxy = await scene.openProxy();
    const store = open({ url: proxy.url, idleTimeout: 1 });
    await store.replace(newId(), undefined, 'kept', DAY);
    await store.replace(newId(), undefined, 'brief', 1);
    await eventually(
      'it has logged in again',
      async () => (await store.list()).length === 1 && proxy.opened > 1,
    );

    await open().replace(newId(), undefined, 'new', DAY);

    await eventually('it is purged', async () => (await rows()).length === 2);
    expect(await textsIn(store)).toEqual(['kept', 'new']);
  });

  it('are beside the lease table in its schema, also in a latin1 database', async () => {
    const url = await scene.createDatabase(
      isPostgres ? "TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'" : 'CHARACTER SET latin1',
    );
    const schema = isPostgres ? 'it\'s "Ä"' : new URL(await scene.createDatabase()).pathname.slice(1);
    if (isPostgres) await query(url, 'CREATE SCHEMA "it\'s ""Ä"""');

    await open({ url }).replace(newId(), undefined, '정산', DAY);
    await open({ url, schema }).replace(newId(), undefined, 'other', DAY);

    expect([await textsIn(open({ url })), await textsIn(open({ url, schema }))]).toEqual([
      ['정산'],
      ['other'],
    ]);
  });

  if (isPostgres) {
    it('work behind PgBouncer', async () => {
      const bouncer = await startPgbouncer(scene.url);
      try {
        const [store, id] = [open({ url: bouncer.url }), newId()];
        await store.replace(id, undefined, 'a', DAY);
        expect(await store.replace(id, 'a', 'b', DAY)).toBe(true);
        expect(await textsIn(store)).toEqual(['b']);
      } finally {
        await bouncer.stop();
      }
    });
  }
});
