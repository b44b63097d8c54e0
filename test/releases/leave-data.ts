import { randomUUID } from 'node:crypto';
import { Redis } from 'ioredis';
import { eventually } from '../support/eventually';
import { StatementProxy } from '../support/statement-proxy';
import type { InstalledRelease } from './installed-release';
import type { Store } from './release.worker';
import {
  creationIn,
  databaseOf,
  leaseRowsOf,
  type Orm,
  rowsOf,
  runMigration,
  runScript,
  type StoredFences,
  type StoredLeases,
  type StoredLocks,
  type StoredTable,
} from './stored-data';

/** The migration of the last release that creates the most. */
const FULL_MIGRATION = 'SpeedUpDistributedLockRows1798329600000';

/** Lets a release create its table and use it, and kills its processes. */
export async function leaveTable(
  release: InstalledRelease,
  database: string,
  redis: string,
): Promise<StoredTable> {
  const locking = await release.start();
  const migration = await locking.ask('migration', databaseOf(database), FULL_MIGRATION);
  await runMigration(database, migration);
  await locking.ask('start', { database });
  const token = await locking.ask('run', 'job', { holdAtLeast: 3_600_000 });
  await fence(release, { database, redis });
  return { migration, rows: await rowsOf(database), token };
}

/** Lets a release create the lock table with an ORM and write a fence, and kills its processes. */
export async function leaveFences(
  release: InstalledRelease,
  orm: Orm,
  database: string,
  redis: string,
): Promise<StoredFences> {
  const creation = await (await release.start()).ask('creation', database, orm);
  await runScript(database, creation);
  await fence(release, { database, redis, orm });
  return { creation, rows: await rowsOf(database) };
}

async function fence(release: InstalledRelease, store: Store): Promise<void> {
  const fencing = await release.start(store);
  // The killed processes of an earlier check may hold the key until its lease expires.
  await fencing.ask('run', 'fenced', { transaction: true, waitTime: 60_000 });
  // A call returns before Redis has its release. The answer to a later call shows that it has, so the kill leaves no lock.
  await fencing.ask('run', `after:${randomUUID()}`, { transaction: false });
  await release.kill();
}

/** Lets a release take locks in Redis, and kills its processes. The locks end after `ttl` milliseconds. */
export async function leaveLocks(release: InstalledRelease, url: string, ttl: number): Promise<StoredLocks> {
  const tokens = await takeLocks(release, { redis: url }, ttl);
  const redis = new Redis(url);
  try {
    await eventually('a call waits', async () => (await redis.zcard('lock:{wanted}:queue')) === 1);
    await release.kill();
    const locks: StoredLocks = {};
    for (const [key, token] of Object.entries(tokens)) {
      const queue = await redis.zrange(`lock:{${key}}:queue`, '0', '-1');
      locks[key] = { state: String(await redis.get(`lock:{${key}}`)), queue, token };
    }
    return locks;
  } finally {
    redis.disconnect();
  }
}

/** Lets `sqlLock()` of a release create its table and take locks, and kills its processes. The locks end after `ttl` milliseconds. */
export async function leaveLeases(
  release: InstalledRelease,
  database: string,
  ttl: number,
): Promise<StoredLeases> {
  const proxy = await StatementProxy.open(database);
  try {
    await release.start({ leases: proxy.url });
    await takeLocks(release, { leases: database }, ttl);
    await eventually('a call waits', async () =>
      (await leaseRowsOf(database)).some((row) => row.next_owner !== ''),
    );
    await release.kill();
    return { creation: creationIn(proxy.sent), rows: await leaseRowsOf(database) };
  } finally {
    await proxy.close();
  }
}

/** Resolves to the token of each key. A second process begins to wait for `wanted`. */
async function takeLocks(
  release: InstalledRelease,
  store: Store,
  ttl: number,
): Promise<Record<string, number>> {
  const [holder, waiter] = await Promise.all([release.start(store), release.start(store)]);
  const tokens = {
    free: await holder.ask('run', 'free', {}),
    job: await holder.ask('run', 'job', { holdAtLeast: ttl }),
    held: await holder.ask('hold', 'held', { ttl }),
    wanted: await holder.ask('hold', 'wanted', { ttl }),
  };
  waiter.ask('hold', 'wanted', { waitTime: 60_000 }).catch(() => undefined);
  return tokens;
}
