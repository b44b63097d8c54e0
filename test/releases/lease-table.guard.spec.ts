import { runCommand } from '../../libs/lock/src/cli/command-dispatcher';
import { describeOnSql } from '../support/sql-locks';
import { outcome, lockRequest } from '../support/typeorm/lock-bench';
import {
  creationIn,
  insertRow,
  leaseRowsOf,
  RELEASES,
  type Row,
  runScript,
  storedDataOf,
  type StoredLeases,
  SUPPORT,
} from './stored-data';

/** Far ahead of the clock, so that only the stored row can explain a higher token. */
const LAST_TOKEN = 8_000_000_000_000_000;
const HOUR = 3_600_000;
const CLOSED = ['held', 'job', 'wanted'];

describeOnSql('the lease table', (scene) => {
  const leasesOf = (release: string) => storedDataOf(release).leases?.[scene.id] as StoredLeases;

  async function script() {
    let text = '';
    const print = (more: string) => void (text += more);
    await runCommand(['schema', scene.id, '--leases'], { environment: {}, version: '', print, say: print });
    return text;
  }

  it('is created with the statement that preview-3 sent', async () => {
    const proxy = await scene.openProxy();
    await scene.locks.open({ url: proxy.url });
    expect(creationIn(proxy.sent)).toBe(leasesOf('preview-3').creation);
  });

  it('is printed with the statement that preview-3 sent', async () => {
    expect((await script()).replace(/^--.*$/gm, '').trim()).toBe(`${leasesOf('preview-3').creation};`);
  });

  describe.each(RELEASES.filter((release) => SUPPORT[release].leaseTable !== undefined))(
    'of %s',
    (release) => {
      const open = () => scene.locks.open({ url: scene.url, createTable: false });

      /** Stores the table. Its leases and its reservation end after `rest` milliseconds. Returns when that is. */
      async function restore(rest: number) {
        const { creation, rows } = leasesOf(release);
        await runScript(scene.url, creation);
        const ends = Date.now() + rest;
        const moved = (time: Row[string]) => (Number(time) > 0 ? ends : 0);
        for (const row of rows) {
          const times = { expires_at: moved(row.expires_at), next_until: moved(row.next_until) };
          await insertRow(scene.url, 'distributed_lock_lease', { ...row, ...times, token: LAST_TOKEN });
        }
        return ends;
      }

      it('keeps all rows through a start and the printed script', async () => {
        await restore(HOUR);
        const rows = await leaseRowsOf(scene.url);
        await scene.locks.open({ url: scene.url });
        await runScript(scene.url, await script());
        expect(rows).toHaveLength(4);
        expect(await leaseRowsOf(scene.url)).toMatchObject(rows);
      });

      it('shows its holders, its holdAtLeast and its waiter', async () => {
        await restore(HOUR);
        const process = expect.stringContaining('web-1') as string;
        const holders = [{ name: process, token: LAST_TOKEN }];
        const listed = await (await open()).list({ limit: 10 });
        expect(listed.toSorted((one, other) => one.key.localeCompare(other.key))).toMatchObject([
          { key: 'held', held: true, holders, waiters: [] },
          {
            key: 'job',
            held: true,
            holders: [{ name: expect.stringContaining('holdAtLeast') as string }],
            waiters: [],
          },
          { key: 'wanted', held: true, holders, waiters: [process] },
        ]);
      });

      it('counts on from a free lock', async () => {
        await restore(HOUR);
        expect((await (await open()).acquire(lockRequest('free', { waitTime: 0 }))).token).toBe(
          LAST_TOKEN + 1,
        );
      });

      it.each(['held', 'job'])('keeps "%s" closed until it is released by force', async (key) => {
        await restore(HOUR);
        const strategy = await open();
        expect(await outcome(strategy.acquire(lockRequest(key, { waitTime: 0 })))).toBe('LOCK_BUSY');
        expect(await strategy.forceRelease(key)).toBe(true);
        expect((await strategy.acquire(lockRequest(key))).token).toBeGreaterThan(LAST_TOKEN);
      });

      it('keeps a released lock for its waiter until the reservation ends', async () => {
        await restore(HOUR);
        const strategy = await open();
        expect(await strategy.forceRelease('wanted', LAST_TOKEN)).toBe(true);
        const ends = Date.now() + 500;
        await runScript(
          scene.url,
          `UPDATE distributed_lock_lease SET next_until = ${ends} WHERE next_until > 0`,
        );
        await strategy.acquire(lockRequest('wanted'));
        expect(Date.now()).toBeGreaterThanOrEqual(ends);
      });

      it.each(CLOSED)('grants "%s" when its lease ends, with a higher token', async (key) => {
        const ends = await restore(500);
        expect((await (await open()).acquire(lockRequest(key))).token).toBeGreaterThan(LAST_TOKEN);
        expect(Date.now()).toBeGreaterThanOrEqual(ends);
      });
    },
  );
});
