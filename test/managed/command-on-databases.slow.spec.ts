import { setTimeout as sleep } from 'node:timers/promises';
import type { LockList } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import type * as Program from '../../libs/lock/src/cli/command-dispatcher';
import { SqlStore } from '../../libs/lock/src/stores/sql/sql-store';
import { eventually } from '../support/eventually';
import { request } from '../support/redis-locks';
import {
  sharedMariadb,
  sharedMysql,
  sharedPostgres,
  sharedRedis,
  type SharedServer,
} from '../support/servers/shared-server';
import { command, useStrategies } from './support';

const { start } = useStrategies();

describe.each([
  ['postgres', sharedPostgres],
  ['mariadb', sharedMariadb],
  ['mysql', sharedMysql],
])('the command with a %s:// URL', (scheme, open) => {
  let server: SharedServer;
  const run = (...args: string[]) =>
    command([...args, '--timeout', '1m'], { DATABASE_URL: server.url.replace(/^\w+/, scheme) });
  const hold = async (key: string) => (await start(sqlLock({ url: server.url }))).acquire(request({ key }));

  beforeAll(async () => (server = await open()));
  afterAll(() => server.stop());

  it('creates no table, and says that it finds that of neither strategy', async () => {
    for (const args of [['list'], ['release', 'job', '--yes']]) {
      const { code, printed, said } = await run(...args);
      expect([code, printed]).toEqual([3, '']);
      expect(said).toMatch(/no usable table of sqlLock.* or typeormLock.*misses the table.*creates it/s);
    }
  });

  it('names the missing table of jobs, and creates none', async () => {
    for (const args of [['jobs'], ['forget-job', 'settle', '--yes']]) {
      const { code, printed, said } = await run(...args);
      expect([code, printed]).toEqual([3, '']);
      expect(said).toMatch(/misses the table.*distributed_lock_job.*--jobs.*once per tick/s);
    }
  });

  it('lists the locks of all servers', async () => {
    const leases = [await hold('job:a'), await hold('job:b')];
    expect((await run('list', '--all')).printed).toMatch(/job:a +\S.*job:b +\S.*typeormLock\(\)/s);
    const { locks, limitation } = JSON.parse((await run('list', ':b', '--json')).printed) as LockList;
    expect(locks).toMatchObject([{ key: 'job:b', holders: [{ token: leases[1]?.token }] }]);
    expect(limitation).toContain('typeormLock()');
    expect((await run('list', 'process')).printed).toMatch(/^No lock in use matches/);
    for (const lease of leases) await lease.release();
  });

  it('lists a wanted lock before a thousand older ones, and gives no all-clear', async () => {
    const strategy = await start(sqlLock({ url: server.url }));
    const take = (key: string) => strategy.acquire(request({ key, ttl: 600_000, waitTime: 600_000 }));
    const leases = await Promise.all(Array.from({ length: 1_000 }, (_, number) => take(`old:${number}`)));
    expect((await run('list')).printed).toMatch(/^Not all locks were checked.*Search for a key/s);
    leases.push(await hold('wanted'));
    const waiting = take('wanted');
    await eventually('it is listed', async () => (await run('list')).printed.includes(' wanted '));
    await Promise.all(leases.map((lease) => lease.release()));
    await (await waiting).release();
  });

  if (scheme === 'postgres') {
    it('waits over five seconds for the list if --timeout allows it', async () => {
      const list = jest.spyOn(SqlStore.prototype, 'list').mockImplementation(() => sleep(5_100, []));
      expect(await run('list').finally(() => list.mockRestore())).toMatchObject({ code: 0 });
    });
  }

  it('says in its first line which locks it can’t see', async () => {
    await (await hold('job')).release();
    for (const args of [['list'], ['list', 'export'], ['inspect', 'export'], ['release', 'export', '--yes']])
      expect((await run(...args)).printed).toMatch(
        /^.*only sqlLock.*typeormLock.*can't see.*other strategies/,
      );
  });

  it('inspects and releases a lock, whose holder notices', async () => {
    const lease = await hold('stuck');
    const seen = await run('inspect', 'stuck');
    expect([seen.code, seen.printed]).toEqual([0, expect.stringContaining(`token    ${lease.token}`)]);
    expect(await run('release', 'stuck')).toMatchObject({ code: 4 });
    expect(JSON.parse((await run('release', 'stuck', '--yes', '--json')).printed)).toMatchObject({
      released: true,
    });
    const free = await run('inspect', 'stuck', '--json');
    expect([free.code, free.said]).toEqual([1, expect.stringContaining('typeormLock()')]);
    await lease.extend(20_000).catch(() => undefined);
    await eventually('its signal aborts', () => lease.signal.aborted);
  });
});

describe('the command without a driver', () => {
  /** Runs `inspect` as if these packages were not installed. */
  async function inspectWithout(packages: readonly string[], url: string) {
    jest.resetModules();
    for (const name of packages) {
      jest.doMock(name, () => {
        throw Object.assign(new Error(`Cannot find module '${name}'`), { code: 'MODULE_NOT_FOUND' });
      });
    }
    try {
      const { runCommand } = jest.requireActual<typeof Program>('../../libs/lock/src/cli/command-dispatcher');
      return await command(['inspect', 'a', '--url', url, '--timeout', '1m'], {}, runCommand);
    } finally {
      for (const name of packages) jest.dontMock(name);
    }
  }

  it('needs only that of its store, and names it', async () => {
    const [redis, postgres] = [await sharedRedis(), await sharedPostgres()];
    await start(sqlLock({ url: postgres.url }));
    expect(await inspectWithout(['ioredis', 'mysql2'], postgres.url)).toMatchObject({ code: 1 });
    expect(await inspectWithout(['pg', 'mysql2'], redis.url)).toMatchObject({ code: 1 });
    const { code, said } = await inspectWithout(['pg'], postgres.url);
    expect([code, said]).toEqual([2, expect.stringMatching(/npm i\w* pg/)]);
    // The program turns this into the command that installs it.
    await expect(inspectWithout(['ioredis'], redis.url)).rejects.toThrow("Cannot find module 'ioredis'");
  });
});
