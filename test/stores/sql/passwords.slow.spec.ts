import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { describeOnSql } from '../../support/sql-locks';
import { outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { sqlLock, type SqlLockOptions } from '../../../libs/lock/src/stores/sql/sql-lock';

describeOnSql('the password among the options of sqlLock', (scene) => {
  const urlWith = (password: string): string => Object.assign(new URL(scene.url), { password }).href;
  const right = (): string => decodeURIComponent(new URL(scene.url).password);

  /** Takes a lock. `change` runs between the setup and the first connection. */
  async function logIn(given: SqlLockOptions, change?: () => unknown): Promise<string> {
    const factory = sqlLock({ ...given, timeout: 60_000 });
    change?.();
    const lock = factory({ strategy: 'sql', get: () => undefined as never });
    const result = await outcome(
      lock.acquire(lockRequest('job', { waitTime: 0 })).then((lease) => lease.release()),
    );
    await lock.close?.();
    return result;
  }

  afterEach(() => jest.restoreAllMocks());

  describe.each<[string, (options: object) => SqlLockOptions]>([
    ['url', (options) => ({ url: urlWith(''), options })],
    ['options.url', (options) => ({ options: Object.assign(options, { url: urlWith('') }) })],
    ['ssl as text', (options) => ({ url: urlWith(''), options: Object.assign(options, { ssl: 'false' }) })],
  ])('beside %s', (_, settings) => {
    it('is read again after its renewal', async () => {
      const options = { password: 'expired' };
      expect(await logIn(settings(options), () => (options.password = right()))).toBe('fine');
    });

    it('keeps its value when it is deleted', async () => {
      const options: { password?: string } = { password: right() };
      expect(await logIn(settings(options), () => delete options.password)).toBe('fine');
    });
  });

  it('is that of the setup if a changed one is denied', async () => {
    const { hostname: host, port, username: user, pathname } = new URL(scene.url);
    const options = { host, port, user, database: pathname.slice(1), password: right(), ssl: 'false' };
    const given: SqlLockOptions = scene.isPostgres ? { type: 'postgres' } : { url: urlWith('') };
    expect(await logIn({ ...given, options }, () => (options.password = '***'))).toBe('fine');
  });

  if (scene.isPostgres) {
    it('can be a function', async () => {
      const options = { password: () => Promise.resolve(right()) };
      expect(await logIn({ url: urlWith(''), options })).toBe('fine');
    });

    it('comes after the URL, PGPASSWORD and .pgpass', async () => {
      const options = { password: 'wrong' };
      const folder = mkdtempSync(join(tmpdir(), 'pgpass-'));
      const PGPASSFILE = join(folder, 'file');
      const { host, pathname, username } = new URL(scene.url);
      writeFileSync(PGPASSFILE, `${host}:${pathname.slice(1)}:${username}:${right()}\n`, { mode: 0o600 });
      const outcomes = [await logIn({ url: scene.url, options })];
      for (const variables of [{ PGPASSWORD: right() }, { PGPASSFILE }]) {
        const env = jest.replaceProperty(process, 'env', { ...process.env, ...variables });
        outcomes.push(await logIn({ url: urlWith(''), options }));
        env.restore();
      }
      rmSync(folder, { recursive: true });
      expect(outcomes).toEqual(['fine', 'fine', 'fine']);
    });
    return;
  }

  it("doesn't replace that of the URL when it is added later", async () => {
    const options: { password?: string } = {};
    expect(await logIn({ url: scene.url, options }, () => (options.password = 'wrong'))).toBe('fine');
  });

  it('is kept when the options are reused for another user', async () => {
    const options = { password: right() };
    const reuse = (): object => Object.assign(options, { user: 'other', password: 'theirs' });
    expect(await logIn({ url: urlWith(''), options }, reuse)).toBe('fine');
  });
});
