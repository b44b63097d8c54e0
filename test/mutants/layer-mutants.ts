import type { Mutant, NamedTest } from './mutants';

export function layerThat(
  name: string,
  edit: readonly [string, string, string],
  caughtBy: NamedTest,
  ...more: (readonly [string, string, string])[]
): Mutant {
  return {
    name: `layer: ${name}`,
    edits: [edit, ...more].map(([file, find, replace]) => ({
      file: `libs/lock/src/${file}.ts`,
      find,
      replace,
    })),
    caughtBy,
  };
}

function test(file: string, title: string, within = '', because = /expect\(/): NamedTest {
  return { file: `test/${file}.spec.ts`, within: `PostgreSQL ${within}`.trim(), title, because };
}

function ofReserve(title: string): NamedTest {
  return {
    file: 'libs/lock/src/data-layers/typeorm/pool/pool-reserve.spec.ts',
    title,
    because: /toBe/,
  };
}

/** Its queries reach the database without asking the gate. */
function pastTheGate(orm: string, file: string, find: string, testFile: string): Mutant {
  const direct = '((sql, inside) => inside(sql))(';
  return layerThat(
    `sends the queries of ${orm} past the gate`,
    [file, find, find.replace(/gate(Of\(.*\))?\.query\(/, direct)],
    test(
      `contract/transactions/postgres/${testFile}`,
      'a statement that would commit is refused',
      `with redisLock and ${orm}`,
    ),
  );
}

const EVENTS = test(
  'typeorm/runners/runner-events.guard',
  'publish one event per stored row',
  'with typeormLock that is outermost',
);

export const LAYER_MUTANTS: readonly Mutant[] = [
  layerThat(
    'reuses a connection after a failed end hook',
    ['data-layers/typeorm/pool/end-hook-connection', 'if (this.isUnclean) this', 'if (false) this'],
    test('typeorm/tenants/cleanup.guard', 'is not reused after a failed'),
  ),
  layerThat(
    'releases a lent connection',
    ['data-layers/typeorm/pool/end-hook-connection', 'if (this.loans > 0) return undefined;', ''],
    test('typeorm/tenants/cleanup.guard', 'stays out of the pool while un-awaited work'),
  ),
  layerThat(
    'keeps an aborted waiter in the queue of the reserve',
    ['data-layers/typeorm/pool/pool-reserve', 'if (!this.waiters.delete(admit)) this.leave();', ''],
    ofReserve('gives no place to an aborted waiter'),
  ),
  layerThat(
    'counts the time in the reserve as waiting',
    ['data-layers/typeorm/pool/pool-reserve', 'wait.prolong(performance.now() - since);', ''],
    ofReserve('leaves a call all of its wait time'),
  ),
  layerThat(
    "releases a runner outside its caller's context",
    ['data-layers/typeorm/pool/connection-checkouts', 'context.runInAsyncScope(', '((work) => work())('],
    test('typeorm/tenants/cleanup.guard', "is released in its caller's context"),
  ),
  layerThat(
    'lets a wrapped copy join',
    [
      'data-layers/typeorm/patches/data-source-methods',
      ' && copy.createQueryRunner === original.createQueryRunner',
      '',
    ],
    test(
      'typeorm/tenants/copies.guard',
      'gives a wrapper of its own a connection',
      '',
      /shares the call's connection/,
    ),
  ),
  layerThat(
    "tells a runner's commit in the call's context",
    ['data-layers/typeorm/joining/joined-runner', 'captureCommitContext(record)', '(tell) => tell()'],
    EVENTS,
  ),
  layerThat(
    'lets an end hook wait for ever',
    ['data-layers/typeorm/patches/data-source-methods', 'waitsForPool(runner)', 'false'],
    test(
      'typeorm/tenants/full-pools.guard',
      'succeed if an end hook awaits a query',
      'beside other code',
      /still waits/,
    ),
  ),
  layerThat(
    'takes the connection of a hook in a pool that moves',
    ['data-layers/typeorm/internals/data-source-record', 'nextRequestOf(dataSource)', 'dataSource'],
    test('typeorm/tenants/full-pools.guard', 'keep the tenant of a hook that waits in', 'beside other code'),
  ),
  pastTheGate('Prisma', 'data-layers/prisma/client', 'gate.query(', 'prisma'),
  pastTheGate('Drizzle', 'data-layers/drizzle/client', 'return gate.query(\n          query.sql', 'drizzle'),
  pastTheGate('Knex', 'data-layers/knex/client', '=>\n    gate.query(', 'query-builders'),
  pastTheGate('Kysely', 'data-layers/kysely/client', 'return gate.query(', 'query-builders'),
  pastTheGate(
    'Sequelize',
    'data-layers/sequelize/sequelize-layer',
    'gateOf(route, !given || route.isJoined === true).query(',
    'other-clients',
  ),
  layerThat(
    'sends the queries of MikroORM past the gate',
    [
      'data-layers/mikro-orm/kysely-transaction-routing',
      '  routeKysely(tx, kysely, gate as ClientGate<Kysely>);\n',
      '',
    ],
    test(
      'contract/transactions/postgres/other-clients',
      'a statement that would commit is refused',
      'with redisLock and MikroORM',
    ),
  ),
];
