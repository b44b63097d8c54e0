import { setImmediate as nextTurn } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import type { TestingModule } from '@nestjs/testing';
import { TransactionHost } from '@nestjs-cls/transactional';
import { PgInstrumentation } from '@opentelemetry/instrumentation-pg';
import { BasicTracerProvider } from '@opentelemetry/sdk-trace-base';
import { afterCommit, LockService, memoryLock, type LockModuleSettings } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { Client } from 'pg';
import type { DataSource, QueryRunner } from 'typeorm';
import { clientOf } from '../../libs/lock/src/data-layers/known-clients';
import { compileWithHost } from '../support/cls/application';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { eventually } from '../support/eventually';
import { startPgbouncer } from '../support/servers/pgbouncer-server';
import { compileWithDataSource } from '../support/typeorm/application';
import { anyPostgres, LockBench, outcome, lockRequest } from '../support/typeorm/lock-bench';

const bench = new LockBench();
const cleanUps: (() => unknown)[] = [];
let confirmed: string[];

beforeAll(async () => {
  Logger.overrideLogger(false);
  await bench.open(anyPostgres);
  await bench.dataSource.query('CREATE TABLE seat (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)');
});
beforeEach(async () => {
  confirmed = [];
  await bench.dataSource.query('DELETE FROM seat; INSERT INTO seat VALUES (1); DELETE FROM distributed_lock');
});
afterEach(async () => {
  for (const cleanUp of cleanUps.splice(0).reverse()) await cleanUp();
  await bench.clear();
  jest.restoreAllMocks();
});
afterAll(() => bench.close());

const seats = async () =>
  (await bench.dataSource.query<{ id: number }[]>('SELECT id FROM seat ORDER BY id')).map(({ id }) => id);

async function started(compiling: Promise<TestingModule>): Promise<TestingModule> {
  const app = await (await compiling).init();
  cleanUps.push(() => app.close());
  return app;
}

async function start(settings: LockModuleSettings): Promise<[LockService, DataSource]> {
  const dataSource = await bench.openDataSource();
  const app = await started(
    compileWithDataSource(dataSource, { transactions: typeormTransactions(), ...settings }),
  );
  return [app.get(LockService), dataSource];
}

/** Sends `SET application_name` before each query. Jest has no hook for `require`, so the patch is applied by hand. */
function traceContext(): void {
  const instrumentation = new PgInstrumentation({ enableTraceContextPropagation: true, enabled: false });
  instrumentation.setTracerProvider(new BasicTracerProvider());
  const [pg] = instrumentation.getModuleDefinitions();
  pg.patch?.({ Client });
  cleanUps.push(() => pg.unpatch?.({ Client }));
}

/** Changes the text of each query of the driver. */
function rewriteQueries(rewrite: (text: string) => string): void {
  const { query } = Client.prototype;
  jest.spyOn(Client.prototype, 'query').mockImplementation(function (
    this: Client,
    given: string | { text: string },
    ...more: unknown[]
  ) {
    const changed = typeof given === 'string' ? rewrite(given) : { ...given, text: rewrite(given.text) };
    return Reflect.apply(query, this, [changed, ...more]) as never;
  });
}

const commentFirst = () => rewriteQueries((text) => `/* service='shop' */ ${text}`);

describe.each([
  ['the trace context of OpenTelemetry', traceContext],
  ['a comment before each query', commentFirst],
])('with %s', (_name, instrument) => {
  beforeEach(instrument);

  describe.each([
    ['typeormLock', () => typeormLock({ maxConnections: 1 })],
    ['sqlLock', () => sqlLock({ url: bench.server.url })],
  ])('a call of %s', (_strategy, strategy) => {
    it.each([
      ['alone', [1], ['23505'], [1]],
      ['between calls that share its connection', [2, 1, 3], ['fine', '23505', 'fine'], [1, 2, 3]],
    ])('rejects when its COMMIT is refused, %s', async (_when, wanted, outcomes, stored) => {
      const [locks, dataSource] = await start({ strategy: strategy() });
      const book = async (seat: number) => {
        await dataSource.query(`INSERT INTO seat VALUES (${seat})`);
        afterCommit(() => confirmed.push(`seat ${seat}`));
      };
      const calls = wanted.map((seat) => locks.run('seats', () => book(seat), { transaction: true }));
      expect(await Promise.all(calls.map(outcome))).toEqual(outcomes);
      expect(await seats()).toEqual(stored);
      await eventually('the others are confirmed', () => confirmed.length >= stored.length - 1);
      expect(confirmed).not.toContain('seat 1');
    });
  });

  it('leaves no wait behind PgBouncer after an abort', async () => {
    const bouncer = await startPgbouncer(bench.server.url);
    cleanUps.push(() => bench.clear().then(() => bouncer.stop()));
    const behind = await bench.openDataSource({ more: { url: bouncer.url } });
    const waiting = async () =>
      (await bench.dataSource.query<unknown[]>('SELECT 1 FROM pg_locks WHERE NOT granted')).length;
    await bench.strategy().acquire(lockRequest('report'));
    const abort = new AbortController();
    const request = lockRequest('report', { waitTime: Infinity, signal: abort.signal });
    const call = outcome(bench.strategy({}, behind).acquire(request));
    await eventually('it waits', async () => (await waiting()) === 1);
    const sent = jest.spyOn(behind.logger, 'logQuery');
    abort.abort(new Error('enough'));
    expect(await call).toBe('enough');
    await eventually('its wait has ended', async () => (await waiting()) === 0);
    // A wait that can't be cancelled costs its connection, and has no rollback.
    expect(sent.mock.calls.map(([text]) => text)).toContain('ROLLBACK');
  });
});

it('finds the answer to its COMMIT behind that of another statement', async () => {
  const [locks, dataSource] = await start({ strategy: memoryLock() });
  rewriteQueries((text) => text.replace(/COMMIT$/, 'SAVEPOINT audit;ROLLBACK'));
  const call = locks.run('seats', () => dataSource.query('INSERT INTO seat VALUES (2)'), {
    transaction: true,
  });
  await expect(call).rejects.toThrow('could not be committed');
});

describe('the application’s own transaction', () => {
  it('runs no afterCommit if PostgreSQL answers its COMMIT with ROLLBACK', async () => {
    const [locks, dataSource] = await start({ strategy: memoryLock() });
    await dataSource.transaction((manager) =>
      locks.run('seats', async () => {
        await manager.query('INSERT INTO seat VALUES (2)');
        afterCommit(() => confirmed.push('seat 2'));
        const client = (await manager.queryRunner?.connect()) as Client;
        await client.query('SELECT 1 / 0').catch(() => undefined);
      }),
    );
    await nextTurn();
    expect([await seats(), confirmed]).toEqual([[1], []]);
  });

  it('is committed if a wrapper of TypeORM adds a comment to its COMMIT', async () => {
    const [locks, dataSource] = await start({ strategy: typeormLock() });
    const runners = Object.getPrototypeOf(dataSource.createQueryRunner()) as QueryRunner;
    const { query } = runners;
    jest.spyOn(runners, 'query').mockImplementation(function (this: QueryRunner, text, ...more) {
      return Reflect.apply(query, this, [`/* route='/seats' */ ${text}`, ...more]) as never;
    });
    await dataSource.transaction((manager) =>
      locks.run('seats', async () => {
        await manager.query('INSERT INTO seat VALUES (2)');
        afterCommit(() => confirmed.push('seat 2'));
      }),
    );
    await eventually('it is confirmed', () => confirmed.length === 1);
    expect(await seats()).toEqual([1, 2]);
  });

  it.each(['Drizzle', 'Knex', 'Kysely', 'Prisma'] as const)(
    'of %s runs no afterCommit after a caught query has aborted it',
    async (name) => {
      const layer = DATA_LAYERS[name](bench.server.url);
      cleanUps.push(() => layer.close());
      const app = await started(compileWithHost(layer, { transactions: clsTransactions() }));
      const host = app.get(TransactionHost);
      const send = (text: string) => clientOf(layer.client, undefined).query(host.tx, text);
      await outcome(
        host.withTransaction(() =>
          app.get(LockService).run('seats', async () => {
            await send('INSERT INTO seat VALUES (2)');
            afterCommit(() => confirmed.push('seat 2'));
            await send('SELECT 1 / 0').catch(() => undefined);
          }),
        ),
      );
      await nextTurn();
      expect([await seats(), confirmed]).toEqual([[1], []]);
    },
  );
});
