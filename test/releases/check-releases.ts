// `npm run check:releases` packs the last release from git, and the working tree. It runs both as processes on throwaway servers.
// `-- --record` also writes what that release stores, and its Lua, into its folder.
import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { mkdirSync, mkdtempSync, readFileSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { pathToFileURL } from 'node:url';
import { parseArgs } from 'node:util';
import type { LockOptions } from 'nestjs-distributed-lock';
import { removeWorkFolder, workFolder } from '../package/packed-library';
import { createMariadbDatabase, startMariadb } from '../support/servers/mariadb-server';
import { startMysql } from '../support/servers/mysql-server';
import { startPostgres } from '../support/servers/postgres-server';
import { provideServer } from '../support/servers/provide-servers';
import { startRedis } from '../support/servers/redis-server';
import { InstalledRelease, type ReleaseProcess } from './installed-release';
import { openJobs, shareJobs } from './job-checks';
import { leaveFences, leaveLeases, leaveLocks, leaveTable } from './leave-data';
import type { Store } from './release.worker';
import {
  type Database,
  databaseOf,
  LAST_RELEASE,
  type Orm,
  RELEASES,
  rowsOf,
  runMigration,
  runScript,
  type StoredData,
  storedDataFile,
  storedDataOf,
  type StoredFences,
  type StoredLeases,
  type StoredTable,
  SUPPORT,
} from './stored-data';

/** Each function makes an empty database, and resolves to its address. */
type Databases = Readonly<Record<Database, () => Promise<string>>>;

const INSTALL = 'InstallDistributedLock1798156800000';
const SPEED_UP = 'SpeedUpDistributedLockRows1798329600000';
/** The scripts that the simulator runs. */
const LOCK_SCRIPTS = ['extend', 'forceRelease', 'inspect', 'sync'];

const { commit, databases: kinds, orms = [] } = SUPPORT[LAST_RELEASE];
const folder = workFolder();
const servers: { stop(): Promise<void> }[] = [];
const counts = { passed: 0, failed: 0 };
let current: InstalledRelease;
let release: InstalledRelease;

async function main(): Promise<void> {
  const { record } = parseArgs({ options: { record: { type: 'boolean' } } }).values;
  await provideServer('mysql', { say: console.log }); // it is no package of the system
  current = await InstalledRelease.pack(join(folder, 'current'));
  release = await InstalledRelease.pack(join(folder, 'release'), commit);
  const [postgres, mariadb, mysql] = [
    await started(startPostgres()),
    await started(startMariadb()),
    await started(startMysql()),
  ];
  const databases: Databases = {
    postgres: () => postgres.createDatabase(),
    mariadb: () => mariadb.createDatabase(),
    mysql: () => createMariadbDatabase(mysql.url, `db_${randomBytes(6).toString('hex')}`),
  };
  const redis = await Promise.all([1, 2, 3].map(async () => (await started(startRedis())).url));
  const stored = await checkStoredData(databases, redis);
  if (record === true && counts.failed === 0) await writeRecording(stored);
  await checkOneProcess();
  await checkSideBySide(databases, redis);
  console.log(`${counts.passed} passed, ${counts.failed} failed`);
}

/** Opens with the working tree what the release leaves in each store. Resolves to that data. */
async function checkStoredData(databases: Databases, redis: readonly string[]): Promise<Partial<StoredData>> {
  let stored: Partial<StoredData> = {};
  await check(`the locks of ${LAST_RELEASE} open in Redis`, async () => {
    stored = { redis: await openLocks(redis[0]) };
  });
  for (const kind of kinds) {
    await check(`the lock table of ${LAST_RELEASE} opens in ${kind}`, async () => {
      stored = { ...stored, [kind]: await openTable(await databases[kind](), redis[1]) };
    });
    await check(`the lease table of ${LAST_RELEASE} opens in ${kind}`, async () => {
      const leases = await openLeases(await databases[kind]());
      stored = { ...stored, leases: { ...stored.leases, [kind]: leases } };
    });
    for (const orm of orms) {
      await check(`the lock table of ${LAST_RELEASE} for ${orm} opens in ${kind}`, async () => {
        const fences = await openFences(orm, await databases[kind](), redis[1]);
        stored = { ...stored, fences: { ...stored.fences, [`${orm} in ${kind}`]: fences } };
      });
    }
  }
  for (const kind of ['redis', ...kinds] as const) {
    await check(`the job records of ${LAST_RELEASE} open in ${kind}`, async () => {
      const jobs = await openJobs(release, current, await emptyStore(kind, databases));
      stored = { ...stored, jobs: { ...stored.jobs, [kind]: jobs } };
    });
  }
  return stored;
}

async function writeRecording(stored: Partial<StoredData>): Promise<void> {
  const lua = join(folder, 'release/source/libs/lock/src/stores/redis/core/scripts/scripts.generated.ts');
  const { SCRIPTS } = (await import(pathToFileURL(lua).href)) as {
    SCRIPTS: Record<string, { source: string }>;
  };
  const scripts = Object.fromEntries(LOCK_SCRIPTS.map((name) => [name, SCRIPTS[name].source]));
  const file = storedDataFile(LAST_RELEASE);
  mkdirSync(dirname(file), { recursive: true });
  writeFileSync(join(dirname(file), 'scripts.json'), `${JSON.stringify(scripts, undefined, 2)}\n`);
  writeFileSync(file, `${JSON.stringify(stored, undefined, 2)}\n`);
}

/**
 * Two releases in one process would miss each other's transactions, so the second refuses to load. Until the library changes after a
 * release, the working tree is only a copy of that release, and must load.
 */
async function checkOneProcess(): Promise<void> {
  const [verb, output] =
    current.code() === release.code() ? ['loads', /^$/] : ['refuses to load', /another release.*npm ls/];
  const loading = ({ project }: InstalledRelease, entry = ''): string =>
    `require('node:module').createRequire(${JSON.stringify(`${project}/`)})('nestjs-distributed-lock${entry}');`;
  for (const [title, first, second] of [
    [`the working tree ${verb} after ${LAST_RELEASE}`, release, current],
    [`${LAST_RELEASE} ${verb} after the working tree`, current, release],
  ] as const) {
    await check(title, async () => {
      for (const entry of ['', '/typeorm', '/redis', '/prisma', '/testing']) {
        const code = `${loading(first)} try { ${loading(second, entry)} } catch (error) { console.log(error.message); }`;
        assert.match(await first.node(['--eval', code]), output);
      }
    });
  }
}

/** Runs processes of the release beside those of the working tree. */
async function checkSideBySide(databases: Databases, redis: readonly string[]): Promise<void> {
  await check(`${LAST_RELEASE} takes turns in Redis`, async () => takeTurns(await pair({ redis: redis[0] })));
  await check(`${LAST_RELEASE} reads and writes beside 300 readers in Redis`, async () =>
    share(await pair({ redis: redis[0] })),
  );
  await check(`${LAST_RELEASE} takes turns on a quorum`, async () =>
    takeTurns(await pair({ masters: redis })),
  );
  for (const kind of kinds) {
    for (const [table, statements] of await tablesIn(kind)) {
      await check(
        `${LAST_RELEASE} takes turns in ${kind} on ${table}, before, during and after Install`,
        async () => shareTable(await databases[kind](), statements),
      );
    }
    await check(`${LAST_RELEASE} takes turns in ${kind} with a mapped row, and with fences`, async () =>
      shareRows(await databases[kind](), redis[2]),
    );
    await check(`${LAST_RELEASE} takes turns with sqlLock in ${kind}`, async () =>
      shareLeases(await databases[kind](), await databases[kind]()),
    );
    for (const orm of orms) {
      await check(`${LAST_RELEASE} takes turns with the fences of ${orm} in ${kind}`, async () => {
        const database = await databases[kind]();
        await leaveFences(release, orm, database, redis[2]);
        return takeTurns(await pair({ database, redis: redis[2], orm }), 'fenced', { transaction: true });
      });
    }
  }
  for (const kind of ['redis', ...kinds] as const) {
    await check(`${LAST_RELEASE} shares ticks and job records in ${kind}`, async () =>
      shareJobs([release, current], await emptyStore(kind, databases)),
    );
  }
}

/** The statements that create each table on which locks work, by its title. */
async function tablesIn(kind: Database): Promise<ReadonlyMap<string, readonly string[]>> {
  const tables = new Map<string, readonly string[]>();
  for (const each of RELEASES) {
    const { lockTable, databases } = SUPPORT[each];
    const title = `version ${lockTable}`;
    if (lockTable > 1 && databases.includes(kind) && !tables.has(title))
      tables.set(title, (storedDataOf(each)[kind] as StoredTable).migration);
  }
  return tables.set('a new table', await migrationOf(SPEED_UP, kind));
}

/** The statements of a migration of the working tree. */
async function migrationOf(name: string, kind: Database): Promise<string[]> {
  return (await current.start()).ask('migration', kind, name);
}

async function emptyStore(kind: Database | 'redis', databases: Databases): Promise<string> {
  return kind === 'redis' ? (await started(startRedis())).url : databases[kind]();
}

async function openLocks(redis: string): Promise<StoredData['redis']> {
  const application = await current.start({ redis });
  const ttl = 5_000;
  const locks = await leaveLocks(release, redis, ttl);
  const open = Object.entries(locks).map(async ([key, { token }]) => {
    // Tokens are microseconds of Redis' clock, and leases end at whole milliseconds.
    const waited = ((await application.ask('run', key, { waitTime: 60_000 })) - token) / 1_000;
    assert.ok(waited > (key === 'free' ? 0 : ttl - 1), `"${key}" was granted again after ${waited} ms.`);
  });
  await Promise.all(open);
  return locks;
}

async function openTable(database: string, redis: string): Promise<StoredTable> {
  const table = await leaveTable(release, database, redis);
  await runMigration(database, await migrationOf(SPEED_UP, databaseOf(database)));
  assert.deepEqual(await rowsOf(database), table.rows);
  const application = await current.start({ database });
  await assert.rejects(application.ask('run', 'job', { waitTime: 0 }), /LOCK_BUSY/);
  assert.ok((await application.ask('run', 'other', {})) > table.token);
  return table;
}

async function openFences(orm: Orm, database: string, redis: string): Promise<StoredFences> {
  const fences = await leaveFences(release, orm, database, redis);
  const application = await current.start({ database, redis, orm });
  const token = await application.ask('run', 'fenced', { transaction: true });
  assert.ok(token > Number(fences.rows[0].token));
  assert.deepEqual(
    (await rowsOf(database)).map((row) => [row.id, Number(row.token)]),
    [[fences.rows[0].id, token]],
  );
  return fences;
}

async function openLeases(database: string): Promise<StoredLeases> {
  const leases = await leaveLeases(release, database, 3_600_000);
  const application = await current.start({ leases: database });
  for (const key of ['held', 'job', 'wanted'])
    await assert.rejects(application.ask('run', key, { waitTime: 0 }), /LOCK_BUSY/);
  const free = leases.rows.find(({ name }) => name === 'free');
  assert.ok((await application.ask('run', 'free', { waitTime: 0 })) > Number(free?.token));
  return leases;
}

/** The release creates the tables in one database, and the working tree in the other. */
async function shareLeases(theirs: string, ours: string): Promise<string> {
  const store = { leases: theirs, database: theirs, synchronize: true };
  const running = [await release.start(store), await current.start(store)];
  const plain = await takeTurns(running);
  const fenced = await takeTurns(running, 'fenced', { transaction: true });
  return `${plain}; fenced: ${fenced}; on a new table: ${await takeTurns(await pair({ leases: ours }))}`;
}

async function shareTable(database: string, creation: readonly string[]): Promise<string> {
  await runMigration(database, creation);
  const [install, running] = await Promise.all([
    migrationOf(INSTALL, databaseOf(database)),
    pair({ database }),
  ]);
  const before = await takeTurns(running);
  const [during] = await Promise.all([takeTurns(running), runMigration(database, install)]);
  return `${before}; ${during}; ${await takeTurns(running)}`;
}

async function shareRows(database: string, redis: string): Promise<string> {
  const store = { database, synchronize: true };
  const running = [await current.start(store), await release.start(store)];
  await runScript(database, 'INSERT INTO item VALUES (1)');
  const row = await takeTurns(running, 'item:1');
  return `${row}; fenced: ${await takeTurns(await pair({ database, redis }), 'fenced', { transaction: true })}`;
}

const ROUNDS = 20;
const CALLS = 5;

async function takeTurns(
  processes: readonly ReleaseProcess[],
  key = 'hot',
  options: LockOptions = {},
): Promise<string> {
  const notes = mkdtempSync(join(folder, 'turns-'));
  for (let round = 0; round < ROUNDS; round += 1)
    await Promise.all(processes.map((each) => each.ask('contend', key, options, CALLS, notes)));
  const turns = readFileSync(join(notes, 'turns'), 'utf8')
    .trim()
    .split('\n')
    .map((line) => line.split(' ').map(Number));
  assert.equal(turns.length, ROUNDS * CALLS * processes.length);
  assert.ok(
    turns.slice(1).every(([, token], last) => token > turns[last][1] || token + turns[last][1] === 0),
    'A fencing token did not rise.',
  );
  return `${turns.length} calls, ${turns.slice(1).filter(([pid], last) => pid !== turns[last][0]).length} changes of release`;
}

async function share([ours, theirs]: readonly ReleaseProcess[]): Promise<string> {
  const holders = mkdtempSync(join(folder, 'holders-'));
  const most: number[] = [];
  for (let round = 0; round < 3; round += 1) {
    const both = [ours.ask('share', 'shared', 300, holders), theirs.ask('share', 'shared', 20, holders)];
    most.push(...(await Promise.all(both)));
  }
  return `up to ${Math.max(...most)} readers at a time`;
}

function pair(store: Store): Promise<readonly ReleaseProcess[]> {
  return Promise.all([current.start(store), release.start(store)]);
}

async function check(title: string, work: () => Promise<string | void>): Promise<void> {
  try {
    const detail = await work();
    console.log(`ok      ${title}${detail === undefined ? '' : `: ${detail}`}`);
    counts.passed += 1;
  } catch (error) {
    console.log(`FAILED  ${title}\n${String(error)}`);
    counts.failed += 1;
    process.exitCode = 1;
  }
  await Promise.all([current.kill(), release.kill()]);
}

async function started<Server extends (typeof servers)[number]>(starting: Promise<Server>): Promise<Server> {
  servers.push(await starting);
  return starting;
}

void main().finally(async () => {
  await Promise.all(servers.map((server) => server.stop()));
  removeWorkFolder(folder);
});
