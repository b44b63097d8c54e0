import { randomBytes } from 'node:crypto';
import { cachePassword } from '../../support/servers/mysql-server';
import { describeOnSql, query } from '../../support/sql-locks';
import { outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { schemaScript } from '../../../libs/lock/src/cli/schema-script';

const ONCE = { waitTime: 0 };

describeOnSql('the table of sqlLock', (scene) => {
  const { locks, isPostgres } = scene;

  /** A user that may connect and read another table, but not create one. */
  async function createUser(): Promise<{ name: string; url: string }> {
    const name = `app_${randomBytes(4).toString('hex')}`;
    await query(
      scene.url,
      `CREATE USER ${name} ${isPostgres ? 'PASSWORD' : 'IDENTIFIED BY'} 'secret'`,
      'CREATE TABLE other (id int)',
      `GRANT SELECT ON other TO ${name}`,
      ...(isPostgres ? ['REVOKE CREATE ON SCHEMA public FROM PUBLIC'] : []),
    );
    const url = Object.assign(new URL(scene.url), { username: name, password: 'secret' }).href;
    if (scene.id === 'mysql') await cachePassword(url);
    return { name, url };
  }

  it('is created once when ten servers start their jobs together', async () => {
    const servers = Array.from({ length: 10 }, () => locks.build({ url: scene.url, timeout: 60_000 }));
    const jobs = servers.flatMap((lock, index) =>
      ['job', `own:${index}`].map((key) => lock.acquire(lockRequest(key, ONCE))),
    );
    const outcomes = await Promise.all(jobs.map(outcome));
    expect(outcomes.sort()).toEqual([
      ...Array<string>(9).fill('LOCK_BUSY'),
      ...Array<string>(11).fill('fine'),
    ]);
  });

  it('is created again after it was dropped', async () => {
    const lock = await locks.open({ url: scene.url });
    await query(scene.url, 'DROP TABLE distributed_lock_lease');
    expect(await outcome(lock.acquire(lockRequest('job', ONCE)))).toBe('fine');
  });

  it('is not created with createTable: false', async () => {
    const options = { url: scene.url, createTable: 'false' };
    await expect(locks.open(options)).rejects.toThrow(/createTable: false.*schema \w+ --leases/);
    expect(await outcome(locks.build(options).acquire(lockRequest('job')))).toBe('LOCK_CONFIGURATION');
  });

  it('serves a user who may not create it, after the printed script has run', async () => {
    const { name, url } = await createUser();
    await expect(locks.open({ url })).rejects.toMatchObject({ code: 'LOCK_CONFIGURATION' });
    const command = {
      action: 'schema',
      database: scene.id,
      schema: undefined,
      finish: false,
      leases: true,
    } as const;
    const script = schemaScript({ ...command, users: [name] });
    for (let run = 0; run < 2; run += 1) await query(scene.url, ...script.split(/\n(?=-- )/));
    expect(await outcome((await locks.open({ url })).acquire(lockRequest('job', ONCE)))).toBe('fine');
  });

  if (isPostgres) {
    it('names the option schema and its flag, for a user with an own schema', async () => {
      const { name, url } = await createUser();
      await query(scene.url, `CREATE SCHEMA shop AUTHORIZATION ${name}`);
      await expect(locks.open({ url })).rejects.toThrow('the option schema');
      await expect(locks.open({ url, schema: 'shop', createTable: false })).rejects.toThrow('--schema NAME');
      expect(
        await outcome((await locks.open({ url, schema: 'shop' })).acquire(lockRequest('job', ONCE))),
      ).toBe('fine');
    });
  }

  it('stops the start if it may only be read, or has other columns', async () => {
    await locks.open({ url: scene.url });
    const { name, url } = await createUser();
    await query(scene.url, `GRANT SELECT ON distributed_lock_lease TO ${name}`);
    await expect(locks.open({ url })).rejects.toThrow(/can't use the table .*denied/);
    await query(scene.url, 'ALTER TABLE distributed_lock_lease DROP COLUMN token');
    await expect(locks.open({ url: scene.url })).rejects.toThrow(/can't use the table .*token/);
  });

  it('is shared by processes with the same schema, and only by those', async () => {
    const schema = isPostgres ? 'it\'s "Ä"' : new URL(await scene.createDatabase()).pathname.slice(1);
    if (isPostgres) await query(scene.url, 'CREATE SCHEMA "it\'s ""Ä"""');
    const likePrisma = { url: `${scene.url}?schema=${encodeURIComponent(schema)}` };
    const options = [
      { url: scene.url, schema },
      isPostgres ? likePrisma : { url: scene.url, schema },
      { url: scene.url },
    ];
    const outcomes: string[] = [];
    for (const each of options)
      outcomes.push(await outcome((await locks.open(each)).acquire(lockRequest('job', ONCE))));
    expect(outcomes).toEqual(['fine', 'LOCK_BUSY', 'fine']);
  });

  it('keeps every key whole and apart in a latin1 database', async () => {
    const url = await scene.createDatabase(
      isPostgres ? "TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'" : 'CHARACTER SET latin1',
    );
    const lock = await locks.open({ url, options: isPostgres ? {} : { charset: 'latin1' } });
    const keys = [
      'a',
      'A',
      'a ',
      'á',
      '東',
      '京',
      '%C3%A1',
      "\\'?$1",
      '😀'.repeat(256),
      `${'😀'.repeat(255)}😁`,
    ];
    for (const key of keys) await lock.acquire(lockRequest(key, { ...ONCE, ttl: 60_000 }));
    expect((await lock.list({ limit: 100 })).map(({ key }) => key).sort()).toEqual(keys.sort());
  });
});
