/** Breaks what keeps a lock until the commit of a client without a data layer, and a write inside its call's transaction. */
import { layerThat } from './layer-mutants';
import type { Mutant, NamedTest } from './mutants';

function test(spec: string, within: string, title: string): NamedTest {
  return {
    file: `test/orms/${spec}.guard.spec.ts`,
    within: `PostgreSQL ${within}`,
    title,
    because: /expect\(/,
  };
}

export const CLIENT_MUTANTS: readonly Mutant[] = [
  layerThat(
    "without one, misses the callback of a client's transaction",
    ['transactions/layers/observed-orm', '[...open, { orm: this, own }]', 'open'],
    { ...test('watched-clients', 'of Prisma', 'is found in a field'), because: /begun before its lock/ },
  ),
  layerThat(
    'without one, refuses a write in a transaction that nestjs-cls has begun by hand',
    ['data-layers/knex/watch', 'manualTransactionsByHandle.set(tx, own);', ''],
    {
      file: 'test/orms/failed-commits.guard.spec.ts',
      within: 'with nestjs-cls and Knex by hand',
      title: 'frees the key and runs afterCommit() after a commit',
      because: /LOCK_CONFIGURATION/,
    },
  ),
  layerThat(
    'without one, takes a lock after an old snapshot',
    ['transactions/layers/observed-transaction', 'throw oldSnapshotError(label, key)', 'void label'],
    test('watched-clients', 'of Kysely', 'refuses a lock after a read under REPEATABLE READ'),
  ),
  layerThat(
    'without one, writes in a manual transaction from before the lock',
    ['transactions/guards/early-release', 'transaction === undefined ||', 'transaction !== undefined &&'],
    test('watched-clients', 'of Knex', 'refuses the write of a method that has a manual one'),
  ),
  layerThat(
    'commits a call whose stray write was swallowed',
    ['transactions/guards/stray-writes', 'transaction.fail(refusal);', ''],
    test('stray-writes', 'with nestjs-cls and Knex', 'fails the call if it comes from a listener'),
  ),
  layerThat(
    'without one, commits a first write after a lost lock',
    ['transactions/guards/lost-lock', 'if (writes.length === 0) return', 'if (writes !== null) return'],
    test('watched-clients', 'of Drizzle under a lock that is lost', 'refuses a write that awaits its commit'),
  ),
  layerThat(
    'without one, takes a function that reads for the first write',
    ['transactions/guards/sent-statement', 'functions === undefined ||', 'true ||'],
    test(
      'watched-clients',
      'of Prisma under a lock that is lost',
      'refuses a write that follows a function that only reads',
    ),
  ),
  layerThat(
    'without one, overlooks a function that writes',
    ['transactions/guards/sent-statement', 'mayCall(write, functions)', 'false'],
    test('watched-clients', 'of Kysely', 'refuses the write of a method outside its callback'),
  ),
  layerThat(
    'without one, announces what PostgreSQL has rolled back',
    ['transactions/layers/observed-transaction', 'this.hasFailedQuery = true;', ''],
    test('watched-clients', 'of Knex', 'runs afterCommit() after a caught error only if the rows are stored'),
  ),
  layerThat(
    'without one, announces a savepoint that was rolled back',
    [
      'transactions/state/raw-savepoints',
      'if (each.isUndone) return true;',
      'if (each.isUndone) return false;',
    ],
    test('watched-clients', 'of Sequelize', 'drops only the afterCommit() of a savepoint'),
  ),
  layerThat(
    'without one, announces what a deadlock has rolled back',
    ['transactions/layers/observed-transaction', "=== 'transaction';", "=== 'level';"],
    {
      ...test('watched-clients', '', 'drops afterCommit() after a caught deadlock'),
      within: 'MariaDB of Knex',
    },
  ),
  layerThat(
    'without one, overlooks the level of a transaction of MikroORM',
    ['data-layers/mikro-orm/watch', 'own.isolation ??= args[0]?.isolationLevel', 'void own'],
    test('without-layer', 'MikroORM', 'refuses a lock after a read under REPEATABLE READ'),
  ),
  layerThat(
    'exempts each write beside an entity hook',
    [
      'data-layers/typeorm/joining/outside-write-check',
      "'hooksOf' in node && node.hooksOf === runnerBehind(runner)",
      'record.dataSource.subscribers.length > 0',
    ],
    {
      ...test('', '', 'is refused beside a subscriber that hears of entities'),
      file: 'test/transactions/guarded-writes.guard.spec.ts',
      within: 'PostgreSQL',
      isOfEveryOrm: true,
    },
  ),
];
