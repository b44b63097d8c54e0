/** A nested locked call runs under the role that a hook has set, so its error names the grant that the role lacks. */
import { randomBytes } from 'node:crypto';
import { LockService, type LockModuleSettings } from 'nestjs-distributed-lock';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { command } from '../../managed/support';
import { INJECTED, injectedOn } from '../../support/orms/injected-clients';
import { startWithOrm } from '../../support/orms/orm-application';
import { compileWithDataSource } from '../../support/typeorm/application';
import { openDataSource } from '../../support/typeorm/lock-data-source';
import { anyMariadb, anyPostgres, LockBench } from '../../support/typeorm/lock-bench';

let bench: LockBench;
let role: string;
const cleanUps: (() => Promise<unknown>)[] = [];

beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
afterAll(() => bench.close());
beforeEach(async () => {
  bench.needsOwnServer();
  role = `member_${randomBytes(4).toString('hex')}`;
  await bench.dataSource.query(`CREATE ROLE ${role}; DELETE FROM distributed_lock`);
});
afterEach(async () => {
  for (const each of cleanUps.splice(0)) await each();
  await bench.clear();
});

/** The error of a nested call, or what its method returns. */
function nested(locks: LockService, method: () => unknown = () => 'ran'): Promise<unknown> {
  const options = { transaction: true };
  return locks
    .run('order', () => locks.run('stock', method, options), options)
    .catch((error: unknown) => error);
}

/** The role has its grants. Both remedies that the error names are tried. */
async function expectAdviceOnRowSecurity(locks: LockService): Promise<void> {
  const run = (sql: string) => bench.dataSource.query(sql);
  await run('ALTER TABLE distributed_lock ENABLE ROW LEVEL SECURITY');
  try {
    const text = String(await nested(locks));
    expect(text).toContain('give the active role a policy');
    expect(text).not.toMatch(/Grant the|GRANTs|missing/);
    await run(`CREATE POLICY ${role} ON distributed_lock TO ${role} USING (true)`);
    expect(await nested(locks)).toBe('ran');
    await run(`DROP POLICY ${role} ON distributed_lock`);
  } finally {
    await run('ALTER TABLE distributed_lock DISABLE ROW LEVEL SECURITY');
  }
  expect(await nested(locks)).toBe('ran');
}

describe.each(injectedOn(true))('onBegin of %s', (name) => {
  async function start(setting: string, url = bench.server.url) {
    const orm = INJECTED[name](url);
    const transactions = (name.includes('Prisma') ? prismaTransactions : drizzleTransactions)('CLIENT', {
      onBegin: (tx) => orm.query(`SET LOCAL ${setting}`, tx),
    });
    const { module, locks } = await startWithOrm({ transactions }, { providers: [orm.provider] });
    cleanUps.push(() => module.close().then(() => orm.close()));
    return { orm, locks };
  }

  it("names the grant in the client's own error, and that grant is enough", async () => {
    const { orm, locks } = await start(`ROLE ${role}`);
    const error = await nested(locks);
    expect(String(error)).toContain(
      'Grant the active role SELECT, INSERT and UPDATE on the table distributed_lock',
    );
    expect(error).not.toHaveProperty('code', expect.stringMatching(/^LOCK_/));

    await bench.dataSource.query(`GRANT SELECT, INSERT, UPDATE ON distributed_lock TO ${role}`);
    expect(await nested(locks)).toBe('ran');
    const ofMethod = await nested(locks, () => orm.query('SELECT * FROM stock'));
    expect(ofMethod).toHaveProperty('message', expect.not.stringContaining('Grant'));
  });

  it('names row-level security on the lock table, and no grant', async () => {
    await bench.dataSource.query(`GRANT ALL ON distributed_lock TO ${role}`);
    await expectAdviceOnRowSecurity((await start(`ROLE ${role}`)).locks);
  });

  it('names the search_path that hides the lock table', async () => {
    const text = String(await nested((await start('search_path = tenant')).locks));
    expect(text).toContain('Keep the schema of distributed_lock in the search_path');
    expect(text).not.toContain('Grant the active role');
  });

  it('names the grant if the user itself may only read the lock table', async () => {
    await bench.dataSource.query(
      `ALTER ROLE ${role} LOGIN PASSWORD 'right'; GRANT SELECT ON distributed_lock TO ${role}`,
    );
    const url = Object.assign(new URL(bench.server.url), { username: role, password: 'right' });
    const { locks } = await start('application_name = shop', url.href);
    expect(String(await nested(locks))).toMatch(/could not begin: .*\. Grant the active role/);
  });
});

it.each<[string, () => LockModuleSettings]>([
  ['typeormLock', () => ({ strategy: typeormLock(), transactions: typeormTransactions() })],
  [
    'typeormTransactions',
    () => ({ strategy: sqlLock({ url: bench.server.url }), transactions: typeormTransactions() }),
  ],
])(
  "TypeORM's start hook gets the grants that are enough for %s, and no migration",
  async (name, settings) => {
    const dataSource = await bench.openDataSource();
    dataSource.subscribers.push({
      afterTransactionStart: ({ queryRunner }) => queryRunner.query(`SET LOCAL ROLE ${role}`),
    });
    const app = await compileWithDataSource(dataSource, settings());
    cleanUps.push(() => app.close());
    const locks = (await app.init()).get(LockService);

    const error = await nested(locks);
    expect(error).toMatchObject({ code: 'LOCK_CONFIGURATION' });
    expect(String(error)).toMatch(/Run the GRANTs of .* schema postgres --user NAME.* each role that a hook/);
    expect(String(error)).not.toMatch(/migration|If its name|policy/);

    await bench.dataSource.query((await command(['schema', 'postgres', '--user', role])).printed);
    expect(await nested(locks)).toBe('ran');
    // Only a fence writes a row here.
    if (name === 'typeormTransactions') await expectAdviceOnRowSecurity(locks);
  },
);

it("names the grants and the migration on MariaDB, which doesn't say what is missing", async () => {
  const mariadb = await LockBench.open(anyMariadb);
  cleanUps.push(() => mariadb.close());
  mariadb.needsOwnServer();
  await mariadb.dataSource.query(`GRANT SELECT ON stock TO ${role} IDENTIFIED BY 'right'`);
  const url = Object.assign(new URL(mariadb.server.url), { username: role, password: 'right' });
  const dataSource = await openDataSource(url.href);
  cleanUps.unshift(() => dataSource.destroy());
  await expect(mariadb.strategy({}, dataSource).connect?.()).rejects.toThrow(
    /Run the GRANTs of .* If it is missing: Add the migration/,
  );
});
