import { randomBytes } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { Test } from '@nestjs/testing';
import {
  LockModule,
  LockService,
  type LockStrategy,
  type LockStrategyFactory,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { command } from '../managed/support';
import { cachePassword } from '../support/servers/mysql-server';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { StatementProxy } from '../support/statement-proxy';
import { describeOnDatabases, outcome, lockRequest } from '../support/typeorm/lock-bench';
import { contextOf } from '../support/typeorm/lock-data-source';
import { lockIdentity } from '../../libs/lock/src/sql/lock-table';
import { runCommand } from '../../libs/lock/src/cli/command-dispatcher';

let redis: SharedServer;

beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

describeOnDatabases('clear-typeorm', (bench, isPostgres, isMysql) => {
  const sql = <Rows = unknown>(statement: string) => bench.dataSource.query<Rows>(statement);
  const clear = (...args: string[]) =>
    command(['clear-typeorm', '--timeout', '1m', ...args], {
      DATABASE_URL: bench.server.url,
      REDIS_URL: redis.url,
    });
  const names = async (): Promise<string[]> =>
    (await sql<{ name: string }[]>('SELECT name FROM distributed_lock')).map(({ name }) => name).sort();
  const fence = (key: string, token: number) =>
    outcome(
      bench
        .transactions()
        .run({ fences: [{ key, token }], signal: new AbortController().signal }, async () => 1),
    );

  /** Locks with `holdAtLeast`, because only that leaves a row on PostgreSQL. Resolves to the last token. */
  async function leaveRows(...keys: string[]): Promise<number> {
    const strategy = bench.strategy();
    let token = 0;
    for (const key of keys) {
      const lease = await strategy.acquire(lockRequest(key, { holdAtLeast: isPostgres ? 600_000 : 0 }));
      token = lease.token ?? 0;
      await lease.transaction?.commit();
      await lease.release();
    }
    await sql('UPDATE distributed_lock SET held_until = 1 WHERE held_until > 0');
    return token;
  }

  function fill(rows: number, source: string): Promise<unknown> {
    const name = `concat('${source}:', seq)`;
    return sql(`INSERT INTO distributed_lock (id, name, token, fenced_by, taken_at)
      SELECT ${isPostgres ? `md5(${name})` : `sha2(${name}, 256)`}, ${name}, 0, '${source}', 0 FROM ${bench.series(rows)}`);
  }

  beforeEach(() => sql('DELETE FROM distributed_lock'));

  it.each<[string, () => LockStrategyFactory]>([
    ['redisLock', () => redisLock({ url: redis.url, prefix: `${randomBytes(6).toString('hex')}:` })],
    ['sqlLock', () => sqlLock({ url: bench.server.url })],
  ])('is named by the refused call of %s, which succeeds after it', async (_name, strategy) => {
    await leaveRows('stock:1', 'stock:2');
    const transactions = () => typeormTransactions()(contextOf(bench.dataSource));
    const imports = [LockModule.forRoot({ strategy: strategy(), transactions })];
    const app = await (await Test.createTestingModule({ imports }).compile()).init();
    try {
      const sell = () => app.get(LockService).run('stock:1', () => 'sold', { transaction: true });
      const [, named = 'nothing'] =
        /"npx nestjs-distributed-lock ([^"]+)"/.exec(await sell().catch(String)) ?? [];

      let printed = '';
      const code = await runCommand(named.split(' '), {
        environment: { DATABASE_URL: bench.server.url, REDIS_URL: redis.url },
        version: '',
        print: (text) => void (printed += text),
        say: () => undefined,
        ask: async (question) => question === 'Delete 2 rows? [y/N] ',
      });

      expect([code, printed]).toEqual([0, 'Deleted 2 rows of typeormLock().\n']);
      expect(await sell()).toBe('sold');
    } finally {
      await app.close();
    }
  });

  it('deletes nothing without a confirmation', async () => {
    await leaveRows('stock:1');
    const { code, printed, said } = await clear('--json');
    expect([code, JSON.parse(printed)]).toEqual([4, { cleared: false, found: 1, deleted: 0 }]);
    expect(said).toMatch(/has 1 row of typeormLock\(\).*Use --yes/s);
    const declined = await command(['clear-typeorm', '--url', bench.server.url], {}, (args, surroundings) =>
      runCommand(args, { ...surroundings, ask: async () => false }),
    );
    expect(declined.code).toBe(4);
    expect(await names()).toEqual(['stock:1']);
  });

  it('succeeds without a question when there is no row', async () => {
    expect(await clear()).toEqual({
      code: 0,
      printed: expect.stringMatching(/^Deleted 0 rows.*--schema/s) as string,
      said: '',
    });
  });

  it('keeps fences, so a stale holder stays out, also after typeormLock() had the key', async () => {
    expect(await fence('stock:1', 7)).toBe('fine');
    await leaveRows('stock:1', 'stock:2');
    expect(await clear('--yes')).toMatchObject({ code: 0, printed: 'Deleted 1 row of typeormLock().\n' });
    expect(await clear('--yes', 'stock:1')).toMatchObject({ code: 0 });
    expect([await fence('stock:1', 6), await fence('stock:1', 8)]).toEqual(['LOCK_STALE', 'fine']);
  });

  it('finds the row of a key that is typed in another spelling', async () => {
    await leaveRows('stock:1', 'stock:2');
    expect(await clear('--yes', 'stock:01')).toMatchObject({ code: 0 });
    expect(await names()).toEqual(['stock:2']);
  });

  it('lets no token of typeormLock() fall', async () => {
    const before = await leaveRows('stock:1');
    await clear('--yes');
    expect(await leaveRows('stock:1')).toBeGreaterThan(before);
  });

  it('leaves the rows of holders and of holdAtLeast, and says why', async () => {
    await leaveRows('free', 'held');
    const strategy = bench.strategy();
    await (await strategy.acquire(lockRequest('job', { holdAtLeast: 600_000 }))).release();
    const holder = await strategy.acquire(lockRequest('held', { ttl: 600_000 }));

    const { code, printed } = await clear('--yes');

    expect(code).toBe(4);
    expect(printed).toMatch(
      /^Deleted 1 row.*\nLeft 1 row with a running holder.*\nLeft 1 row inside holdAtLeast.* min/,
    );
    expect(await names()).toEqual(['held', 'job']);
    for (const key of ['held', 'job']) {
      expect(await outcome(bench.strategy().acquire(lockRequest(key, { waitTime: 0 })))).toBe('LOCK_BUSY');
    }
    await holder.release();
    expect(JSON.parse((await clear('--yes', '--json')).printed)).toEqual({
      cleared: false,
      found: 2,
      deleted: 1,
      left: { locked: 0, heldAtLeast: 1, ticks: 0 },
    });
  });

  if (!isPostgres) {
    it('reports the first holder of a key, whose row may be uncommitted', async () => {
      const holder = await bench.strategy().acquire(lockRequest('new', { ttl: 600_000 }));
      const { code, printed } = await clear('--yes', '--json');
      expect([code, JSON.parse(printed)]).toMatchObject([4, { deleted: 0, left: { locked: 1 } }]);
      await holder.release();
    });
  }

  it('leaves a claimed tick, and succeeds', async () => {
    await (await bench.strategy().acquire(lockRequest('@tick:1-2:job', { holdAtLeast: 600_000 }))).release();
    expect(await clear('--yes')).toMatchObject({
      code: 0,
      printed: expect.stringContaining('1 row with a claimed tick') as string,
    });
    expect(await names()).toHaveLength(1);
  });

  it('deletes only the key or the resource, letter by letter', async () => {
    const others = ['Stock:1', 'stocks:1', 'stöck:1', 'x:stock:1'];
    await leaveRows('stock', 'stock:1', 'stock:1:a', "it's_%\\:1", '재고:1', ...others);
    const deleted = async (...args: string[]) =>
      (JSON.parse((await clear('--yes', '--json', ...args)).printed) as { deleted: number }).deleted;
    expect(await deleted('stock:1')).toBe(1);
    expect(await deleted('--resource', 'st%')).toBe(0);
    expect(await deleted('--resource', 'stock')).toBe(2);
    expect(await deleted('--resource', "it's_%\\")).toBe(1);
    expect(await deleted('--resource', '재고')).toBe(1);
    expect(await names()).toEqual(others);
  });

  it('works through a large table in short statements, and can go on after a failure', async () => {
    await fill(3_000, 'sequence');
    await fill(2_000, 'lease');
    await sql(
      `INSERT INTO distributed_lock (id, name, token, fenced_by, taken_at) VALUES ('z''z', 'odd', 0, 'sequence', 0)`,
    );
    const proxy = await StatementProxy.open(bench.server.url);
    try {
      proxy.cause('lose the reply', /DELETE.*IN \('8/s);
      const failed = await clear('--yes', '--url', proxy.url);
      expect([failed.code, failed.said]).toEqual([
        3,
        expect.stringMatching(/At least 1,?\d{3} rows had been deleted/),
      ]);
      expect(await clear('--yes', '--url', proxy.url)).toMatchObject({ code: 0 });
      expect(Math.max(...proxy.sent.map(({ length }) => length))).toBeLessThan(16_000);
    } finally {
      await proxy.close();
    }
    const rest = await names();
    expect([rest.length, rest.every((name) => name.startsWith('lease:'))]).toEqual([2_000, true]);
  });

  it('lets one holder in at a time while typeormLock() still runs', async () => {
    let [holders, mostHolders] = [0, 0];
    const tokens: number[] = [];
    const work = async (strategy: LockStrategy): Promise<void> => {
      await sleep(Math.random() * 50);
      const lease = await strategy.acquire(
        lockRequest('stock:1', { waitTime: 60_000, ttl: 60_000, holdAtLeast: isPostgres ? 1 : 0 }),
      );
      mostHolders = Math.max(mostHolders, (holders += 1));
      tokens.push(lease.token ?? 0);
      await sql('SELECT 1');
      holders -= 1;
      await lease.transaction?.commit();
      await lease.release();
    };
    const strategies = await Promise.all(
      [1, 2, 3].map(async () => bench.strategy({}, await bench.openDataSource())),
    );
    for (let round = 0; round < 20; round += 1) {
      const [{ said }] = await Promise.all([clear('--yes'), ...strategies.map(work)]);
      expect(said).toBe('');
    }
    expect(mostHolders).toBe(1);
    expect(tokens).toEqual([...tokens].sort((one, other) => one - other));
  });

  it('uses the flags for TLS', async () => {
    bench.needsOwnServer();
    expect(await clear('--tls')).toMatchObject({
      code: 3,
      said: expect.stringMatching(/SSL|secure|certificate/) as string,
    });
    // Only MySQL makes a certificate by itself.
    if (isMysql) expect(await clear('--insecure')).toMatchObject({ code: 0 });
  });

  it('gives up on a silent database after --timeout', async () => {
    const proxy = await StatementProxy.open(bench.server.url);
    proxy.cause('fall silent', /distributed_lock/);
    const { code, said } = await clear('--url', proxy.url, '--timeout', '300').finally(() => proxy.close());
    expect([code, said]).toEqual([3, expect.stringContaining('within 300 ms')]);
  });

  it('finds a table without held_until in another schema, and names that schema', async () => {
    const schema = `db_${randomBytes(6).toString('hex')}`;
    await sql(`CREATE SCHEMA ${schema}`);
    try {
      const missing = await clear('--yes', '--schema', schema);
      expect([missing.code, missing.said]).toEqual([
        3,
        expect.stringContaining('A lock table is found with --schema'),
      ]);
      await sql(`CREATE TABLE ${schema}.distributed_lock (id varchar(64) PRIMARY KEY, name varchar(1024), token bigint,
        fenced_by varchar(16), taken_at bigint)`);
      await sql(
        `INSERT INTO ${schema}.distributed_lock VALUES ('${lockIdentity('a').id}', 'a', 1, 'sequence', 0)`,
      );
      await leaveRows('stock:1');
      const url = isPostgres ? bench.server.url : new URL('/', bench.server.url).href;
      expect(await clear('--yes', '--schema', schema, '--url', url)).toMatchObject({
        code: 0,
        printed: 'Deleted 1 row of typeormLock().\n',
      });
      expect(await names()).toEqual(['stock:1']);
    } finally {
      await sql(`DROP SCHEMA ${schema} ${isPostgres ? 'CASCADE' : ''}`);
    }
  });

  it('names the rights that it needs, and shows no password', async () => {
    bench.needsOwnServer();
    await leaveRows('stock:1');
    const url = Object.assign(new URL(bench.server.url), {
      username: 'reader',
      password: 'open-sesame',
    }).href;
    const unknown = await clear('--yes', '--url', url);
    expect([unknown.code, unknown.said]).toEqual([3, expect.not.stringContaining('sesame')]);
    await sql(`CREATE USER reader ${isPostgres ? 'PASSWORD' : 'IDENTIFIED BY'} 'open-sesame'`);
    await sql('GRANT SELECT ON distributed_lock TO reader');
    if (isMysql) await cachePassword(url);
    const refused = await clear('--yes', '--url', url);
    expect([refused.code, refused.said]).toEqual([3, expect.stringContaining('SELECT, UPDATE and DELETE')]);
    await sql('GRANT UPDATE, DELETE ON distributed_lock TO reader');
    expect(await clear('--yes', '--url', url)).toMatchObject({ code: 0, said: '' });
    expect(await names()).toEqual([]);
  });
});
