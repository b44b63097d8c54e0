/** A transaction that ends during a long query names the true cause, and not the event loop. */
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';

const TTL = 6_000;
const LONG_QUERY = 'SELECT pg_sleep(60)';

let bench: LockBench;
let app: OrmApplication | undefined;
let users = 0;

beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
afterAll(() => bench.close());
afterEach(() => app?.module.close().then(() => bench.clear()));

/** The error of a call that has its pool's only connection, and whose role is altered before its method runs. */
async function errorOf(method: (source: DataSource) => unknown, change: string): Promise<string> {
  bench.needsOwnServer();
  const username = `shop_${(users += 1)}`;
  await bench.dataSource
    .query(`CREATE USER ${username} PASSWORD 'right' IN ROLE pg_read_all_data, pg_write_all_data;
     GRANT EXECUTE ON ALL ROUTINES IN SCHEMA public TO ${username}`);
  const url = Object.assign(new URL(bench.server.url), { username, password: 'right' }).href;
  const source = await bench.openDataSource({ poolSize: 1, more: { url } });
  const providers = [{ provide: DataSource, useValue: source }];
  app = await startWithOrm({ transactions: typeormTransactions({ ttl: TTL }) }, { providers });
  await bench.dataSource.query(`ALTER ROLE ${username} ${change}`);
  return app.locks.run(username, () => method(source), { transaction: true }).then(String, String);
}

it.each([
  ['CONNECTION LIMIT 1', /second connection.*too many connections.*one connection more/, /event loop/],
  ["PASSWORD 'new'", /second connection.*password authentication failed/, /event loop|one connection more/],
])('names the second connection that is refused after %s', async (change, cause, guess) => {
  const text = await errorOf((source) => source.query(LONG_QUERY), change);
  expect(text).toMatch(cause);
  expect(text).not.toMatch(guess);
});

it('names a blocked event loop, and no second connection', async () => {
  const block = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, TTL + 500);
  const text = await errorOf(block, 'CONNECTION LIMIT 1');
  expect(text).toContain('event loop');
  expect(text).not.toContain('second connection');
});

it('names an un-awaited query, and gives no advice on ttl', async () => {
  const text = await errorOf((source) => void outcome(source.query(LONG_QUERY)), 'LOGIN');
  expect(text).toContain('a query that was not awaited');
  expect(text).not.toMatch(/event loop|ttl/);
});
