// `npm run check:releases` packs each release from git, and the working tree. It runs them as processes on throwaway servers.
// `-- 062b516` picks releases, and `-- --shard 2/4` every fourth one from the second on.
import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { cpSync, existsSync, mkdtempSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import type { LockOptions } from 'nestjs-distributed-lock';
import { removeWorkFolder, ROOT, workFolder } from '../package/packed-library';
import { createMariadbDatabase, startMariadb } from '../support/servers/mariadb-server';
import { startMysql } from '../support/servers/mysql-server';
import { startPostgres } from '../support/servers/postgres-server';
import { provideServer } from '../support/servers/provide-servers';
import { startRedis } from '../support/servers/redis-server';
import { startTlsRedis } from '../support/servers/tls-redis';
import { StatementProxy } from '../support/statement-proxy';
import { readCommandLine } from './command-line';
import { InstalledRelease, type ReleaseProcess } from './installed-release';
import { openJobs, shareJobs } from './job-checks';
import { leaveFences, leaveLeases, leaveLocks, leaveTable } from './leave-data';
import type { Store } from './release.worker';
import type { SceneDatabase, Servers } from './scene';
import {
  type Database,
  databaseOf,
  type Orm,
  type Release,
  RELEASES,
  rowsOf,
  runScript,
  type StoredData,
  storedDataFile,
  type StoredFences,
  type StoredLeases,
  type StoredTable,
  SUPPORT,
} from './stored-data';

/** Each function makes an empty database, and resolves to its address. */
type Databases = Readonly<Record<Database, () => Promise<string>>>;

const folder = workFolder();
const installed: InstalledRelease[] = [];
const servers: { stop(): Promise<void> }[] = [];
const counts = { passed: 0, failed: 0 };
let current: InstalledRelease;

async function main(): Promise<void> {
  const { releases, record } = readCommandLine(process.argv.slice(2));
  await provideServer('mysql', { say: console.log }); // it is no package of the system
  current = await install();
  const [postgres, mariadb, mysql] = [
    await started(startPostgres()),
    await started(startMariadb()),
    await started(startMysql()),
  ];
  const { url, certificateFile, keyFile } = await started(startTlsRedis());
  const databases: Databases = {
    postgres: () => postgres.createDatabase(),
    mariadb: () => mariadb.createDatabase(),
    mysql: () => createMariadbDatabase(mysql.url, `db_${randomBytes(6).toString('hex')}`),
  };
  for (const commit of releases) {
    const release = await install(commit);
    const redis = await Promise.all([1, 2, 3].map(async () => (await started(startRedis())).url));
    for (const [name, library] of [
      ['itself', release],
      ['the working tree', current],
    ] as const) {
      await check(`the program of ${commit} compiles and runs on ${name}`, () =>
        runProgram(library, commit, databases, { redis, tlsRedis: { url, certificateFile, keyFile } }),
      );
    }
    const stored = await checkStoredData(release, commit, databases, redis);
    if (record && process.exitCode === undefined && !existsSync(storedDataFile(commit))) {
      writeFileSync(storedDataFile(commit), `${JSON.stringify(stored, undefined, 2)}\n`);
    }
    // 098ebc2 has to be stopped before an upgrade.
    if (commit !== RELEASES[0]) await checkSideBySide(release, commit, databases, redis);
    if (commit === RELEASES.at(-1)) await checkInOneProcess(release, commit, databases, redis[0]);
  }
  console.log(`${counts.passed} passed, ${counts.failed} failed`);
}

/** Opens with the working tree what a release leaves in each store. Resolves to that data. */
async function checkStoredData(
  release: InstalledRelease,
  commit: Release,
  databases: Databases,
  redis: readonly string[],
): Promise<Partial<StoredData>> {
  const { databases: kinds, lockTable, leaseTable, orms = [] } = SUPPORT[commit];
  let stored: Partial<StoredData> = {};
  await check(`the locks of ${commit} open in Redis`, async () => {
    stored = { redis: await openLocks(release, redis[0]) };
  });
  for (const kind of kinds) {
    await check(`the lock table of ${commit} opens in ${kind}`, async () => {
      stored = { ...stored, [kind]: await openTable(release, lockTable, await databases[kind](), redis[1]) };
    });
  }
  for (const kind of leaseTable === undefined ? [] : kinds) {
    await check(`the lease table of ${commit} opens in ${kind}`, async () => {
      stored = {
        ...stored,
        leases: { ...stored.leases, [kind]: await openLeases(release, await databases[kind]()) },
      };
    });
  }
  for (const kind of kinds) {
    for (const orm of orms) {
      await check(`the lock table of ${commit} for ${orm} opens in ${kind}`, async () => {
        const fences = await openFences(release, orm, await databases[kind](), redis[1]);
        stored = { ...stored, fences: { ...stored.fences, [`${orm} in ${kind}`]: fences } };
      });
    }
  }
  for (const kind of jobStoresOf(commit)) {
    await check(`the job records of ${commit} open in ${kind}`, async () => {
      const jobs = await openJobs(release, current, await emptyStore(kind, databases));
      stored = { ...stored, jobs: { ...stored.jobs, [kind]: jobs } };
    });
  }
  return stored;
}

function jobStoresOf(commit: Release): readonly (Database | 'redis')[] {
  const { jobRecords, databases } = SUPPORT[commit];
  return jobRecords === undefined ? [] : ['redis', ...databases];
}

async function emptyStore(kind: Database | 'redis', databases: Databases): Promise<string> {
  return kind === 'redis' ? (await started(startRedis())).url : databases[kind]();
}

/** Runs processes of a release beside those of the working tree. */
async function checkSideBySide(
  release: InstalledRelease,
  commit: Release,
  databases: Databases,
  redis: readonly string[],
): Promise<void> {
  const { databases: kinds, lockTable, leaseTable, orms = [] } = SUPPORT[commit];
  await check(`${commit} takes turns in Redis`, async () =>
    takeTurns(await pair(release, { redis: redis[0] })),
  );
  await check(`${commit} reads and writes beside 300 readers in Redis`, async () =>
    share(await pair(release, { redis: redis[0] })),
  );
  await check(`${commit} takes turns on a quorum`, async () =>
    takeTurns(await pair(release, { masters: redis })),
  );
  for (const kind of kinds) {
    await check(`${commit} takes turns in ${kind}, before, during and after the migration`, async () =>
      shareTable(release, await databases[kind](), redis[2]),
    );
    if (lockTable >= 3) {
      await check(`${commit} takes turns in ${kind}, on a finished table of the working tree`, async () => {
        const database = await databases[kind]();
        await runScript(database, await schemaScript(database, '--finish'));
        return takeTurns(await pair(release, { database }));
      });
    }
    if (leaseTable !== undefined) {
      await check(`${commit} takes turns with sqlLock in ${kind}`, async () =>
        shareLeases(release, await databases[kind](), await databases[kind]()),
      );
    }
    for (const orm of orms) {
      await check(`${commit} takes turns with the fences of ${orm} in ${kind}`, async () => {
        const database = await databases[kind]();
        await leaveFences(release, orm, database, redis[2]);
        return takeTurns(await pair(release, { database, redis: redis[2], orm }), 'fenced', {
          transaction: true,
        });
      });
    }
  }
  if (commit === '4c344d34') {
    await check(`${commit} takes turns with the routine of version 6 in postgres`, async () =>
      shareVersion6(release, await databases.postgres(), redis[2]),
    );
  }
  for (const kind of jobStoresOf(commit)) {
    await check(`${commit} shares ticks and job records in ${kind}`, async () =>
      shareJobs([release, current], await emptyStore(kind, databases)),
    );
  }
  if (lockTable < 3) {
    await check(`${commit} doesn't start on version 3 in postgres, even with synchronize`, async () => {
      const store = { database: await databases.postgres(), synchronize: true };
      await current.start(store);
      await assert.rejects(release.start(store), /LOCK_CONFIGURATION/);
    });
  }
}

/** Two copies in one process share the objects of their calls, so this fails if a frozen name has changed: see `shared-by-copies.ts`. */
async function checkInOneProcess(
  release: InstalledRelease,
  commit: Release,
  databases: Databases,
  redis: string,
): Promise<void> {
  for (const [title, copy, caller] of [
    [`${commit} work in a call of the working tree`, release, current],
    [`the working tree work in a call of ${commit}`, current, release],
  ] as const) {
    for (const transaction of [false, true]) {
      await check(`the functions of ${title}, with transaction: ${transaction}`, async () => {
        const application = await caller.start({
          redis,
          database: await databases.postgres(),
          synchronize: true,
        });
        assert.deepEqual(await application.ask('useCopy', copy.project, transaction), [
          'the call fails',
          'the call succeeds',
          'afterCommit() of the call that succeeds',
        ]);
      });
    }
    for (const sharing of ['decorator', 'data layer', 'application'] as const) {
      await check(`the transactions of ${title}, with a second copy's ${sharing}`, async () => {
        const [worker, database] = [await caller.start(), await databases.postgres()];
        assert.deepEqual(await worker.ask('shareTransactions', copy.project, sharing, redis, database), {
          outcomes: ['RangeError: declined', 'succeeds'],
          rows: [20, 21],
          followed: [21],
        });
      });
    }
  }
}

async function runProgram(
  library: InstalledRelease,
  commit: Release,
  databases: Databases,
  redis: Pick<Servers, 'redis' | 'tlsRedis'>,
): Promise<void> {
  for (const file of ['scene.ts', `${commit}/program.ts`])
    cpSync(join(__dirname, file), join(library.project, file));
  const flags =
    '--strict --noImplicitOverride --skipLibCheck --experimentalDecorators --emitDecoratorMetadata --module nodenext --target es2022 --lib esnext --types node';
  await library.node([
    join(ROOT, 'node_modules/typescript/bin/tsc'),
    ...flags.split(' '),
    `${commit}/program.ts`,
  ]);
  const program = `require('./${commit}/program.js')`;
  const play = (code: string, input: unknown) =>
    library.node(['--eval', `(async (input) => { ${code} })(JSON.parse(process.env.INPUT))`], {
      INPUT: JSON.stringify(input),
    });
  const command = [library.command];
  const addresses: Servers = { ...redis, postgres: await databases.postgres(), command };
  await play(`for (const scene of Object.values(${program}.SCENES)) await scene(input);`, addresses);

  const scenes = `Object.values(${program}.DATABASE_SCENES ?? {})`;
  const count = Number(await library.node(['--print', `String(${scenes}.length)`]));
  for (const type of count === 0 ? [] : SUPPORT[commit].databases) {
    const empty: SceneDatabase[] = [];
    while (empty.length < count) empty.push({ type, url: await databases[type](), command });
    await play(`for (const scene of ${scenes}) await scene(input.shift());`, empty);
  }
}

async function openLocks(release: InstalledRelease, redis: string): Promise<StoredData['redis']> {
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

async function openTable(
  release: InstalledRelease,
  version: number,
  database: string,
  redis: string,
): Promise<StoredTable> {
  const table = await leaveTable(release, version, database, redis);
  for (const flags of [[], ['--finish']]) {
    await runScript(database, await schemaScript(database, ...flags));
    const rows = await rowsOf(database);
    for (const row of table.rows) {
      const kept = rows.find(({ id }) => id === row.id);
      assert.deepEqual(kept, { ...kept, ...row });
    }
    const application = await current.start({ database });
    await assert.rejects(application.ask('run', 'job', { waitTime: 0 }), /LOCK_BUSY/);
    assert.ok((await application.ask('run', 'other', {})) > table.token);
  }
  return table;
}

async function openFences(
  release: InstalledRelease,
  orm: Orm,
  database: string,
  redis: string,
): Promise<StoredFences> {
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

async function openLeases(release: InstalledRelease, database: string): Promise<StoredLeases> {
  const leases = await leaveLeases(release, database, 3_600_000);
  const application = await current.start({ leases: database });
  for (const key of ['held', 'job', 'wanted'])
    await assert.rejects(application.ask('run', key, { waitTime: 0 }), /LOCK_BUSY/);
  const free = leases.rows.find(({ name }) => name === 'free');
  assert.ok((await application.ask('run', 'free', { waitTime: 0 })) > Number(free?.token));
  return leases;
}

/** The release creates the tables in one database, and the working tree in the other. */
async function shareLeases(release: InstalledRelease, theirs: string, ours: string): Promise<string> {
  const store = { leases: theirs, database: theirs, synchronize: true };
  const running = [await release.start(store), await current.start(store)];
  const plain = await takeTurns(running);
  const fenced = await takeTurns(running, 'fenced', { transaction: true });
  return `${plain}; fenced: ${fenced}; on a new table: ${await takeTurns(await pair(release, { leases: ours }))}`;
}

async function shareTable(release: InstalledRelease, database: string, redis: string): Promise<string> {
  await release.start({ database, synchronize: true });
  await runScript(database, 'INSERT INTO item VALUES (1)');
  const script = await schemaScript(database);
  const running = await pair(release, { database });
  const before = await takeTurns(running);
  const [during] = await Promise.all([takeTurns(running), runScript(database, script)]);
  const row = await takeTurns(await pair(release, { database, synchronize: true }), 'item:1');
  const fenced = await takeTurns(await pair(release, { database, redis }), 'fenced', { transaction: true });
  return `${before}; ${during}; a mapped row: ${row}; fenced: ${fenced}`;
}

/** On version 6, a commit of 4c344d34 asks for the next call's lock with a routine that only this version has. */
async function shareVersion6(release: InstalledRelease, database: string, redis: string): Promise<string> {
  await leaveTable(release, 6, database, redis);
  const proxy = await StatementProxy.open(database);
  try {
    const ours = await current.start({ database, synchronize: true });
    const turns = await takeTurns([ours, await release.start({ database: proxy.url })]);
    const uses = proxy.sent.filter((sent) => sent.includes('"distributed_lock_try"(')).length;
    assert.ok(uses > 0, 'The release never called distributed_lock_try.');
    return `${turns}, ${uses} calls of the routine`;
  } finally {
    await proxy.close();
  }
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

async function pair(release: InstalledRelease, store: Store): Promise<readonly ReleaseProcess[]> {
  return [await current.start(store), await release.start(store)];
}

async function schemaScript(url: string, ...flags: string[]): Promise<string> {
  const script = await current.node([current.command, 'schema', databaseOf(url), ...flags]);
  // Only MySQL's console knows DELIMITER.
  return script.replace(/^DELIMITER \$\$\n(.*?)\$\$\nDELIMITER ;$/gms, '$1;');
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
  await Promise.all(installed.map((release) => release.kill()));
}

async function install(commit?: string): Promise<InstalledRelease> {
  const release = await InstalledRelease.pack(join(folder, commit ?? 'current'), commit);
  installed.push(release);
  return release;
}

async function started<Server extends (typeof servers)[number]>(starting: Promise<Server>): Promise<Server> {
  servers.push(await starting);
  return starting;
}

void main().finally(async () => {
  await Promise.all(servers.map((server) => server.stop()));
  removeWorkFolder(folder);
});
