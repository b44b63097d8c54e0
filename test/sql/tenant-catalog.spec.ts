/** The question reads PostgreSQL's node trees, whose form may change. So CI runs this file on each supported version. */
import { Client } from 'pg';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { TransactionSource } from '../../libs/lock/src/transactions/state/transaction-source';
import { queryTenantCatalog } from '../../libs/lock/src/sql/tenant-catalog';

let server: SharedServer;
let client: Client;

beforeAll(async () => {
  server = await sharedPostgres();
  await (client = new Client(server.url)).connect();
});
beforeEach(() => client.query('BEGIN; CREATE TABLE invoice (tenant text)'));
afterEach(() => client.query('ROLLBACK'));
afterAll(() => client.end().then(() => server.stop()));

const POLICY = `CREATE POLICY own ON invoice
  USING (tenant = current_setting('app.tenant') OR current_setting('app.kind', true) = 'admin')`;

/** Sends the question in a changed form. */
const sender =
  (change = (question: string) => question) =>
  (sql: string) =>
    client.query(sql.includes('regexp_matches') ? change(sql) : sql);
const ask = (change?: (question: string) => string) => queryTenantCatalog('postgres', sender(change));
const also = (work: string) => (question: string) =>
  `${question} UNION SELECT 'function', '', (${work})::text`;

it('finds the settings of a policy, a view, a function and a default', async () => {
  await client.query(`${POLICY};
    CREATE VIEW own AS SELECT current_setting('app.région'::varchar);
    CREATE FUNCTION shop() RETURNS text LANGUAGE sql RETURN current_setting('app.shop');
    CREATE POLICY shop ON invoice WITH CHECK (tenant = shop());
    CREATE TABLE note (author text DEFAULT current_setting('app.author'))`);
  const catalog = await ask();
  const names = ['tenant', 'kind', 'région', 'shop', 'author', 'other'];
  expect(names.map((name) => catalog.useOf(`app.${name}`))).toEqual([
    ...['rows', 'rows', 'rows', 'rows', 'defaults'],
    undefined,
  ]);
  expect(['admin', 'ann', '1'].map((value) => catalog.singlesOut('app.kind', value))).toEqual([
    true,
    false,
    false,
  ]);
});

it('finds no tenant in a database without any', async () => {
  const catalog = await ask();
  expect([catalog.mayHaveTenants, catalog.useOf('app.user')]).toEqual([false, undefined]);
});

it.each([
  ['a call', ':funcid ', ':function '],
  ['its arguments', '({', '(<'],
  ['a text', '[ ', '[ 0 '],
])('takes every setting for a tenant if %s has another stored form', async (_, form, other) => {
  await client.query(POLICY);
  const inOtherForm = (question: string) =>
    question.replace('regexp_matches(tree', `regexp_matches(replace(tree, '${form}', '${other}')`);
  const catalog = await ask(inOtherForm);
  expect([catalog.useOf('app.tenant'), catalog.useOf('app.other')]).toEqual(['rows', 'rows']);
});

it('outlasts a statement_timeout, which holds again afterwards', async () => {
  await client.query(`${POLICY}; SET LOCAL statement_timeout = '1500ms'`);
  expect((await ask(also('pg_sleep(1.6)'))).useOf('app.tenant')).toBe('rows');
  expect((await client.query('SHOW statement_timeout')).rows).toEqual([{ statement_timeout: '1500ms' }]);
});

it('fails only if the database may have tenants', async () => {
  const failing = also('1 / (random() * 0)::int');
  expect((await ask(failing)).mayHaveTenants).toBe(false);
  await client.query(POLICY);
  await expect(ask(failing)).rejects.toThrow('division by zero');
});

it('is asked by one call at a time, and no more after an answer', async () => {
  await client.query(POLICY);
  const source = new TransactionSource();
  let questions = 0;
  const send = sender((question) => ((questions += 1) === 1 ? 'SELECT broken' : question));
  const answers = await Promise.allSettled([1, 2, 3, 4].map(() => source.tenantCatalog('postgres', send)));
  expect([answers.map(({ status }) => status), questions]).toEqual([
    ['rejected', 'fulfilled', 'fulfilled', 'fulfilled'],
    2,
  ]);
});
