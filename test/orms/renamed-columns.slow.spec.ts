import { Logger } from '@nestjs/common';
import { TransactionHost } from '@nestjs-cls/transactional';
import type { Knex } from 'knex';
import { CamelCasePlugin, type Kysely, type KyselyPlugin } from 'kysely';
import { LockService } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { compileWithHost } from '../support/cls/application';
import { DATA_LAYERS, type DataLayer } from '../support/cls/data-layers';
import { eventually } from '../support/eventually';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

type Rename = (column: string) => string;

const camel: Rename = (column) => column.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
const pascal: Rename = (column) => camel(`_${column}`);

/** Renames the columns in the answer of any driver. */
function renamed(answer: unknown, rename: Rename): unknown {
  if (Array.isArray(answer)) return answer.map((each) => renamed(each, rename));
  if (typeof answer !== 'object' || answer === null) return answer;
  if ('rows' in answer) return { ...answer, rows: renamed(answer.rows, rename) };
  return Object.fromEntries(Object.entries(answer).map(([column, value]) => [rename(column), value]));
}

function kyselyWith(plugin: KyselyPlugin) {
  return (url: string): DataLayer => {
    const layer = DATA_LAYERS.Kysely(url);
    return { ...layer, client: (layer.client as Kysely<object>).withPlugin(plugin) };
  };
}

function knexWith(rename: Rename) {
  return (url: string): DataLayer => {
    const layer = DATA_LAYERS.Knex(url);
    const { config } = (layer.client as Knex).client as { config: Knex.Config };
    config.postProcessResponse = (answer) => renamed(answer, rename);
    return layer;
  };
}

describeOnDatabases('a client that renames columns', (bench) => {
  const cleanUps: (() => Promise<unknown>)[] = [];
  let warn: jest.SpyInstance;
  beforeEach(async () => {
    warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
    await bench.dataSource.query('DELETE FROM distributed_lock');
    await bench.dataSource
      .query(`INSERT INTO distributed_lock (id, name, token, fenced_by, taken_at, held_until)
      SELECT md5(concat(seq, '')), 'old', 1, 'lease', 0, CASE seq WHEN 1 THEN ${2 * Date.now()} ELSE 0 END FROM ${bench.series(50)}`);
  });
  afterEach(async () => {
    for (const cleanUp of cleanUps.splice(0).reverse()) await cleanUp();
    jest.restoreAllMocks();
  });

  const oldRows = async () =>
    (await bench.dataSource.query<unknown[]>("SELECT id FROM distributed_lock WHERE name = 'old'")).length;

  /** Writes enough fences for a step of the purge. */
  async function fenceManyKeys(open: (url: string) => DataLayer): Promise<void> {
    const layer = open(bench.server.url);
    const settings = { strategy: sqlLock({ url: bench.server.url }), transactions: clsTransactions() };
    const app = await (await compileWithHost(layer, settings)).init();
    cleanUps.push(() => app.close().then(() => layer.close()));
    const keys = Array.from({ length: 100 }, (_, index) => `order:${index}`);
    const work = () => Promise.resolve(void app.get(TransactionHost).tx);
    await app.get(LockService).run(keys, work, { transaction: true, waitTime: 60_000, ttl: 60_000 });
  }

  it.each([
    ['CamelCasePlugin of Kysely', kyselyWith(new CamelCasePlugin())],
    [
      'any plugin of Kysely',
      kyselyWith({
        transformQuery: ({ node }) => node,
        transformResult: async ({ result }) => renamed(result, (column) => `x${column}`) as never,
      }),
    ],
    ['camel case in Knex', knexWith(camel)],
    ['Pascal case in Knex', knexWith(pascal)],
    ['upper case in Knex', knexWith((column) => column.toUpperCase())],
  ])('fences, and purges all but a running holdAtLeast: %s', async (_name, open) => {
    await fenceManyKeys(open);
    await eventually('the old rows are gone', async () => (await oldRows()) <= 1);
    expect(await oldRows()).toBe(1);
  });

  it('refuses the call if its fence can’t be read', async () => {
    await expect(
      fenceManyKeys(knexWith((column) => `x${column}`.replace('xversion', 'version'))),
    ).rejects.toThrow('lacks the columns seen and source');
  });

  it('warns and deletes nothing if the purge can’t read its rows', async () => {
    await fenceManyKeys(knexWith((column) => column.replace('_', '-')));
    await eventually('it warns', () => warn.mock.calls.some(([text]) => /table grows/.test(String(text))));
    expect(await oldRows()).toBe(50);
  });
});
