/** Real policies and roles of PostgreSQL. The table has the rows a, a and b, so `aab` is the rows of all tenants. */
import { randomBytes } from 'node:crypto';
import type { LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager } from 'typeorm';
import { startWithOrm, type OrmApplication } from '../../support/orms/orm-application';
import { anyPostgres, LockBench } from '../../support/typeorm/lock-bench';
import { tenant } from './hooks';

type Sender = Pick<EntityManager, 'query'>;

const ROLE = `member_${randomBytes(4).toString('hex')}`;
const OWN_ROWS = "tenant = current_setting('app.tenant', true)";

let bench: LockBench;
let app: OrmApplication;
let db: DataSource;
let locks: LockService;
let keys = 0;

beforeAll(async () => {
  bench = await LockBench.open(anyPostgres);
  bench.needsOwnServer();
  await bench.dataSource.query(`CREATE ROLE ${ROLE}; CREATE ROLE ${ROLE}_b;
    CREATE TABLE invoice (tenant text); INSERT INTO invoice VALUES ('a'), ('a'), ('b');
    CREATE FUNCTION setting(name text) RETURNS text LANGUAGE sql AS $$ SELECT nullif(current_setting('app.' || name, true), '') $$;
    ALTER TABLE invoice ENABLE ROW LEVEL SECURITY;
    GRANT ALL ON ALL TABLES IN SCHEMA public TO PUBLIC; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO PUBLIC;
    GRANT ALL ON ALL ROUTINES IN SCHEMA public TO PUBLIC`);
});
afterEach(() => app.module.close().then(() => bench.clear()));
afterAll(() => bench.close());

/** @param atStart - the statements of a start hook, by the tenant of its context */
async function start(policy: string, atStart?: (name: string) => string[]): Promise<void> {
  await bench.dataSource.query(`DROP POLICY IF EXISTS own ON invoice; DROP SCHEMA IF EXISTS b CASCADE`);
  if (policy !== '') await bench.dataSource.query(`CREATE POLICY own ON invoice USING (${policy})`);
  db = await bench.openDataSource();
  const afterTransactionStart = async ({ manager }: { manager: EntityManager }) => {
    const name = tenant.getStore();
    for (const sql of name === undefined ? [] : (atStart?.(name) ?? [])) await manager.query(sql);
  };
  if (atStart !== undefined) db.subscribers.push({ afterTransactionStart });
  app = await startWithOrm(
    { strategy: typeormLock() },
    { providers: [{ provide: DataSource, useValue: db }] },
  );
  ({ locks } = app);
}

const call = <T>(work: () => Promise<T>) => locks.run(`key:${++keys}`, () => work());
const as = <T>(name: string, work: () => Promise<T>) => tenant.run(name, () => call(work));
const seen = async (on: Sender = db) =>
  (await on.query<{ tenant: string }[]>('SELECT * FROM invoice ORDER BY 1'))
    .map((row) => row.tenant)
    .join('');

async function set(on: Sender, settings: Record<string, string>): Promise<void> {
  for (const [name, value] of Object.entries(settings))
    await on.query('SELECT set_config($1, $2, true)', [name === 'role' ? name : `app.${name}`, value]);
}
const method = <T>(settings: Record<string, string>, work: () => Promise<T>) =>
  call(() => set(db, { role: ROLE, ...settings }).then(work));
const inner = (settings: Record<string, string>, work: (tx: Sender) => Promise<string> = seen) =>
  db.transaction((tx) => set(tx, settings).then(() => work(tx)));

describe('a transaction of the same tenant', () => {
  const direct = (test: string) => `${OWN_ROWS} OR nullif(current_setting('app.bypass', true), '') ${test}`;
  const byFunction = (test: string) => `tenant = setting('tenant') OR setting('bypass') ${test}`;

  it.each([
    ['on', direct("= 'on'")],
    ['1', direct("= '1'")],
    ['admin', direct("IN ('admin', 'support')")],
    ['root', direct("= ANY ('{root,administrator}')")],
    ['t', direct('::boolean')],
    ['1', direct('::boolean')],
    ['admin', byFunction("= 'admin'")],
    ['1', byFunction('::boolean')],
  ])('is refused with the bypass %s of its method, by %s, unless it ends that', async (bypass, policy) => {
    await start(policy);
    const run = (own = {}) => method({ tenant: 'a', bypass }, () => inner({ tenant: 'a', ...own }));
    await expect(run()).rejects.toThrow('still has the app.bypass');
    expect(await run({ bypass: '' })).toBe('aa');
  });

  it.each([
    ['ann', "current_setting('app.user', true) <> ''"],
    ['ann', "setting('user') <> ''"],
    [
      '1',
      "current_setting('app.user', true) <> '' OR nullif(current_setting('app.bypass', true), '')::boolean",
    ],
  ])('keeps the user %s of its method, by %s', async (user, test) => {
    await start(`${OWN_ROWS} AND ${test}`);
    expect(await method({ tenant: 'a', user }, () => inner({ tenant: 'a' }))).toBe('aa');
  });
});

describe('a system function', () => {
  const POLICY = `${OWN_ROWS} OR current_setting('app.bypass', true) = 'on'`;

  it("doesn't lend its bypass to a tenant's transaction", async () => {
    await start(POLICY);
    const system = async (tx: Sender) => `${await inner({ tenant: 'b' })} ${await seen(tx)}`;
    expect(await method({}, () => inner({ bypass: 'on' }, system))).toBe('b aab');
  });

  it('may turn its bypass on in the method of a tenant', async () => {
    await start(POLICY);
    const work = async () => [await inner({ bypass: 'on' }), await seen()];
    expect(await method({ tenant: 'a' }, work)).toEqual(['aab', 'aa']);
  });
});

it("refuses a tenant's call that would keep what the hook has set for a job", async () => {
  await start(`${OWN_ROWS} OR current_setting('app.kind', true) = 'admin'`, (name) => [
    `SET LOCAL ROLE ${ROLE}`,
    name === 'job' ? "SET LOCAL app.kind = 'admin'" : `SET LOCAL app.tenant = '${name}'`,
  ]);
  await expect(as('job', () => as('b', seen))).rejects.toThrow('still has the app.kind');
});

describe('the nested call of a job without a tenant', () => {
  it('gets the role of its tenant', async () => {
    await start(`current_user = '${ROLE}_' || tenant`, (name) => [`SET LOCAL ROLE ${ROLE}_${name}`]);
    expect(await call(async () => [await as('b', seen), await seen()])).toEqual(['b', 'aab']);
  });

  it('gets the schema of its tenant', async () => {
    await start('', (name) => [`SET LOCAL search_path = ${name}, public`]);
    await db.query("CREATE SCHEMA b; CREATE TABLE b.invoice AS SELECT 'b' AS tenant");
    expect(await call(async () => [await as('b', seen), await seen()])).toEqual(['b', 'aab']);
  });
});

describe('a query runner with the role of another', () => {
  async function onRunner<T>(work: (runner: Sender) => Promise<T>): Promise<T> {
    const runner = db.createQueryRunner();
    try {
      await runner.query(`SET ROLE ${ROLE}`);
      return await work(runner);
    } finally {
      await runner.query('RESET ROLE').finally(() => runner.release());
    }
  }

  it('is refused if it queries after its reset', async () => {
    await start("tenant = 'a'");
    const afterReset = (runner: Sender) => runner.query('RESET ROLE').then(() => seen(runner));
    await expect(call(() => onRunner(() => onRunner(afterReset)))).rejects.toThrow(
      "shares the call's connection",
    );
  });
});
