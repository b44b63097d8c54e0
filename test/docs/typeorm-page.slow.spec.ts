import type { DynamicModule, INestApplicationContext, Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { LockService } from 'nestjs-distributed-lock';
import { DataSource } from 'typeorm';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { metadataOf, tablesOf } from './additions';
import { withUrlsInEnvFile } from './env-file';
import { blocksOf, loaderOf } from './page';

const PAGE = 'docs/orms/typeorm.md';

interface Transfers {
  transfer(from: number, to: number, amount: number): Promise<void>;
}

describe('the page about TypeORM', () => {
  let redis: RedisServer;
  let postgres: SharedServer;
  let apps: readonly INestApplicationContext[] = [];
  let transfers: readonly Transfers[];
  let database: DataSource;
  const load = loaderOf(PAGE);
  const environment = { ...process.env };

  beforeAll(async () => {
    [redis, postgres] = await Promise.all([startRedis(), sharedPostgres()]);
    process.env.REDIS_URL = redis.url;
    process.env.DATABASE_URL = postgres.url;
    database = await new DataSource({ type: 'postgres', url: postgres.url }).initialize();
    for (const sql of tablesOf(PAGE)) await database.query(sql);
    const module = { module: class {}, ...(await withUrlsInEnvFile(() => metadataOf(PAGE, load))) };
    // One after the other, because both run the migration.
    apps = [await serverOf(module), await serverOf(module)];
    const { Accounts } = load('./accounts') as Record<string, Type>;
    transfers = apps.map((app) => app.get<Transfers>(Accounts));
  });
  afterAll(async () => {
    process.env = environment;
    await Promise.all(apps.map((app) => app.close()));
    await database.destroy();
    await Promise.all([redis.stop(), postgres.stop()]);
  });
  beforeEach(() =>
    database
      .query('DELETE FROM account')
      .then(() => database.query('INSERT INTO account VALUES (1, 10), (2, 0), (3, 5)')),
  );

  it('shows transfers that lose nothing between two servers', async () => {
    const outcomes = await Promise.allSettled(
      Array.from({ length: 24 }, (_, number) => {
        const bank = transfers[number % 2];
        // The calls name the keys in both orders. Without a fixed order of locks they would deadlock.
        return untilNotBusy(() => (number % 3 === 0 ? bank.transfer(3, 1, 1) : bank.transfer(1, 2, 1)));
      }),
    );
    const rows = await database.query<{ balance: number }[]>('SELECT balance FROM account ORDER BY id');
    const refused = outcomes.filter(({ status }) => status === 'rejected');
    expect(refused.map((outcome) => String((outcome as PromiseRejectedResult).reason))).toEqual(
      refused.map(() => 'ConflictException: The account is empty.'),
    );
    const [first, second, third] = rows.map(({ balance }) => balance);
    expect((first ?? 0) + (second ?? 0) + (third ?? 0)).toBe(15);
    expect(third).toBe(0);
    expect(24 - refused.length).toBe((second ?? 0) + 5);
    const tokens = await database.query<object[]>(
      'SELECT name, fenced_by FROM distributed_lock ORDER BY name',
    );
    expect(tokens).toEqual([1, 2, 3].map((id) => ({ name: `account:${id}`, fenced_by: 'lease' })));
  });

  it('shows a transfer that makes no money when both accounts are the same', async () => {
    await expect(transfers[0]?.transfer(2, 2, 1)).rejects.toThrow('Name two accounts');
  });

  it('shows a transfer that refuses an amount as text', async () => {
    await expect(transfers[0].transfer(1, 3, '5' as never)).rejects.toThrow('an amount');
  });

  it('shows a statement that rejects reports of earlier holders', async () => {
    const [shown = ''] = blocksOf('docs/guides/transactions.md', 'sql');
    await database.query("CREATE TABLE report AS SELECT 'daily' AS name, '' AS body, 0::bigint AS token");
    const tokenOf = (app: INestApplicationContext) =>
      app.get(LockService).run('report', ({ token }) => token);
    const [earlier, later] = [await tokenOf(apps[0]), await tokenOf(apps[1])];
    await database.query(shown, ['of the evening', later]);
    await database.query(shown, ['of tonight', later]);
    await database.query(shown, ['late', earlier]);
    expect(await database.query('SELECT body FROM report')).toEqual([{ body: 'of tonight' }]);
  });
});

function serverOf(module: Type | DynamicModule): Promise<INestApplicationContext> {
  return NestFactory.createApplicationContext(module, { logger: false, abortOnError: false });
}

/** Calls again as a client would, because a busy machine can outlast the page's waitTime. */
async function untilNotBusy(call: () => Promise<void>, tries = 10): Promise<void> {
  try {
    await call();
  } catch (error) {
    if (tries === 1 || (error as { code?: string }).code !== 'LOCK_BUSY') throw error;
    await untilNotBusy(call, tries - 1);
  }
}
