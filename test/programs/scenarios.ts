import type { Readable } from 'node:stream';
import { afterCommit, outsideLocks } from 'nestjs-distributed-lock';
import { lockedRow } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager, type QueryRunner } from 'typeorm';
import {
  type Application,
  BatchedMethods,
  byHand,
  type Item,
  MethodsWithManager,
  type Setup,
} from './applications';
import { Counter, Note } from './entities';

/** What a scenario works with. It begins with a quantity of 0, no notes, and an empty lock table. */
export interface Stage {
  readonly app: Application;
  /** Runs a transactional call. */
  readonly locked: (keys: string | string[], work: () => unknown) => Promise<unknown>;
  /** Inserts a note with this id. */
  readonly write: (id: number, manager?: EntityManager) => Promise<unknown>;
  /** Catches the error of the work, and records how it ended. */
  readonly attempt: (what: string, work: Promise<unknown>) => Promise<void>;
  /** Runs a statement as another process, which is not recorded. */
  readonly elsewhere: (sql: string) => Promise<unknown>;
}

/** Code whose statements have one possible order: it awaits each step, or orders the steps with a {@link gate}. */
export type Scenario = (stage: Stage) => Promise<unknown>;

type Scenarios<More extends unknown[] = []> = Record<
  string,
  (stage: Stage, ...more: More) => Promise<unknown>
>;

/** The error that scenarios throw on purpose. */
export class Thrown extends Error {}

const fail = () => Promise.reject(new Thrown());

function gate(): { readonly passed: Promise<void>; readonly open: () => void } {
  let open!: () => void;
  const passed = new Promise<void>((resolve) => (open = resolve));
  return { passed, open };
}

/** Makes the library ask the questions that it asks only once, so that no other scenario depends on an earlier one. */
export const firstCalls: Scenario = async ({ app, locked }) => {
  await locked('a', () => app.count());
  await app.transaction(async (manager) => {
    await app.rows('SELECT id FROM notes', manager);
    await locked('a', () => app.count());
  });
  await callAfterRead({ app, locked });
};

function callAfterRead({ app, locked }: Pick<Stage, 'app' | 'locked'>) {
  return app.repeatableRead(async (manager) => {
    await app.rows('SELECT id FROM notes', manager);
    await locked('a', () => app.count());
  });
}

const EVERY_CLIENT: Scenarios = {
  'the first calls of an application': firstCalls,
  'two sales, of a new key and of a known one': async ({ app, locked }) => {
    await locked('a', () => app.count());
    await locked('a', () => app.count());
  },
  'a method that throws': ({ app, locked }) => locked('a', () => app.count().then(fail)),
  'a method without queries': ({ locked }) => locked('a', () => undefined),
  'a call without the option transaction': ({ app }) => app.locks.run('a', () => app.count()),
  'several keys': ({ locked, write }) => locked(['b', 'a'], () => write(1)),
  'a call that waits for another call of its process': async ({ locked, write }) => {
    await Promise.all([locked('a', () => write(1)), locked('a', () => write(2))]);
  },
  'a nested call for the same key': ({ locked, write }) =>
    locked('a', () => write(1).then(() => locked('a', () => write(2)))),
  'a nested call for another key': ({ locked, write }) =>
    locked('a', () => write(1).then(() => locked('b', () => write(2)))),
  'a nested call that throws, and is caught': ({ locked, write, attempt }) =>
    locked('a', async () => {
      await attempt(
        'the nested call',
        locked('b', () => write(1).then(fail)),
      );
      await write(2);
    }),
  'a nested transaction that commits': ({ app, locked, write }) =>
    locked('a', () => app.transaction((manager) => write(1, manager)).then(() => write(2))),
  'a nested transaction that is rolled back, and caught': ({ app, locked, write, attempt }) =>
    locked('a', async () => {
      await attempt(
        'the nested transaction',
        app.transaction((manager) => write(1, manager).then(fail)),
      );
      await write(2);
    }),
  'a failed query that is caught': ({ locked, write, attempt }) =>
    locked('a', () => write(1).then(() => attempt('the duplicate', write(1)))),
  'two calls in a transaction of the application': ({ app, locked, write }) =>
    app.transaction(async (manager) => {
      await locked('a', () => write(1));
      await locked('a', () => write(2));
      await write(3, manager);
    }),
  'a call in a transaction of the application that is rolled back': ({ app, locked, write }) =>
    app.transaction(() => locked('a', () => write(1)).then(fail)),
  'a call without the option transaction in a transaction of the application': ({ app }) =>
    app.transaction((manager) => app.locks.run('a', () => app.count(manager))),
  'a call after a read under REPEATABLE READ': callAfterRead,
  'a call after a read under REPEATABLE READ, and after another holder': ({ app, locked }) =>
    app.repeatableRead(async (manager) => {
      await app.rows('SELECT id FROM notes', manager);
      await outsideLocks(() => locked('a', () => app.count()));
      await locked('a', () => app.count());
    }),
  afterCommit: async ({ locked, write }) => {
    let written: Promise<unknown> | undefined;
    const begun = gate();
    await locked('a', async () => {
      afterCommit(() => {
        written = write(2);
        begun.open();
      });
      await write(1);
    });
    await begun.passed;
    await written;
  },
  'outsideLocks in a method that throws': ({ locked, write }) =>
    locked('a', async () => {
      await write(1);
      await outsideLocks(() => write(2));
      await fail();
    }),
  'a write that is not awaited': ({ locked, write }) => locked('a', () => void write(1)),
  'a late read and a late write after the commit': (stage) => lateQueries(stage, () => stage.write(1)),
  'a late read and a late write after the rollback': (stage) =>
    lateQueries(stage, () => stage.write(1).then(fail)),
  'a COMMIT in the method, caught': (stage) => caughtStatement(stage, 'COMMIT'),
  'a ROLLBACK in the method, caught': (stage) => caughtStatement(stage, 'ROLLBACK'),
  'an ABORT in the method, caught': (stage) => caughtStatement(stage, 'ABORT'),
  'DDL in the method, caught': (stage) => caughtStatement(stage, 'DROP TABLE IF EXISTS missing'),
  'no lock: queries, and a transaction with two nested ones': async ({ app, write, attempt }) => {
    await app.count();
    await app.transaction(async (outer) => {
      await write(1, outer);
      await app.transaction((inner) => write(2, inner), outer);
      await attempt(
        'the nested transaction',
        app.transaction((inner) => write(3, inner).then(fail), outer),
      );
    });
  },
};

async function lateQueries({ app, locked, write, attempt }: Stage, method: () => Promise<unknown>) {
  const ended = gate();
  let late: Promise<void> | undefined;
  const call = locked('a', () => {
    late = ended.passed.then(async () => {
      await attempt('the late read', app.rows('SELECT id FROM notes'));
      await attempt('the late write', write(2));
    });
    return method();
  });
  await attempt('the call', call);
  ended.open();
  await late;
}

function caughtStatement({ app, locked, write, attempt }: Stage, sql: string) {
  return locked('a', () => write(1).then(() => attempt('the statement', app.query(sql))));
}

const WITH_FENCES: Scenarios = {
  'a stale fence': async ({ locked, write, elsewhere }) => {
    await locked('a', () => write(1));
    await elsewhere(`UPDATE distributed_lock SET token = ${Number.MAX_SAFE_INTEGER}`);
    await locked('a', () => write(2));
  },
  'a stale fence in a transaction of the application': async ({ app, locked, write, elsewhere }) => {
    await locked('a', () => write(1));
    await elsewhere(`UPDATE distributed_lock SET token = ${Number.MAX_SAFE_INTEGER}`);
    await app.transaction(() => locked('a', () => write(2)));
  },
};

const noteWith = (text: string | null) => ({ book: 'b', id: 1, lines: [{ book: 'b', id: 2, text }] });

async function readStream(manager: EntityManager): Promise<void> {
  const rows: Readable = await manager.createQueryBuilder(Counter, 'counter').stream();
  await rows.toArray();
}

const TYPEORM: Scenarios<[source: DataSource]> = {
  'save() with cascades': ({ locked }, { manager }) =>
    locked('a', () => manager.save(Note, noteWith('text'))),
  'save() that fails half done, and is caught': ({ locked, attempt }, { manager }) =>
    locked('a', () => attempt('save()', manager.save(Note, noteWith(null)))),
  'save() without the option transaction': ({ app }, { manager }) =>
    app.locks.run('a', () => manager.save(Note, noteWith('text'))),
  'a stream, and a write after it': ({ locked, write }, { manager }) =>
    locked('a', () => readStream(manager).then(() => write(1))),
  'query runners by hand in a call, committed and rolled back': ({ locked, write, attempt }, source) =>
    locked('a', async () => {
      await byHand(source, (manager) => write(1, manager));
      await attempt(
        'the second runner',
        byHand(source, (manager) => write(2, manager).then(fail)),
      );
    }),
  'a query runner that is released with its transaction open': ({ locked, write }, source) =>
    locked('a', async () => {
      const runner = source.createQueryRunner();
      await runner.startTransaction();
      await write(1, runner.manager);
      await runner.release();
    }),
  'a call that gets the manager of a query runner': ({ app, write }, source) =>
    byHand(source, async (manager) => {
      await app.module.get(MethodsWithManager).transactional('a', manager, () => write(1));
      await write(2, manager);
    }),
  'a batch of three calls': async ({ app, write }) => {
    const methods = app.module.get(BatchedMethods);
    const request = {};
    let runs = 0;
    const item: Item = { run: async (items) => void (await write(10 * ++runs + items.length)) };
    await Promise.all([1, 2, 3].map(() => methods.transactional('a', request, [item])));
  },
  'subscribers that query in each hook': async ({ app, locked }, { manager, subscribers }) => {
    const hooks = ['Start', 'Commit', 'Rollback'].flatMap((step) => [
      `beforeTransaction${step}`,
      `afterTransaction${step}`,
    ]);
    const queryIn = (hook: string) => (event: { queryRunner: QueryRunner }) =>
      event.queryRunner.query(`SELECT '${hook}'`);
    subscribers.push(Object.fromEntries([...hooks, 'afterInsert'].map((hook) => [hook, queryIn(hook)])));
    try {
      await locked('a', () => app.transaction(() => manager.insert(Note, { book: 'b', id: 1 })));
      await locked('a', fail);
    } finally {
      subscribers.pop();
    }
  },
  'no lock: save() with cascades, a stream and a query runner': async ({ write }, source) => {
    await source.manager.save(Note, noteWith('text'));
    await byHand(source, (manager) => readStream(manager).then(() => write(3, manager)));
  },
};

const TYPEORM_LOCK: Scenarios<[source: DataSource]> = {
  'lockedRow()': ({ locked }, { manager }) =>
    locked('counter:1', async () => {
      const { quantity } = await lockedRow(Counter);
      await manager.update(Counter, 1, { quantity: quantity + 1 });
    }),
  'lockedRow() in a nested call, after a write': ({ app, locked }) =>
    locked('a', () => locked('counter:1', () => app.count().then(() => lockedRow(Counter)))),
  'holdAtLeast, and a call that it keeps out': async ({ app, write }) => {
    await app.locks.run('a', () => write(1), { holdAtLeast: 900_000 });
    await app.locks.run('a', () => write(2), { waitTime: 0 });
  },
  'acquire() and release() by hand': async ({ app }) => {
    const lease = await app.locks.acquire('a');
    await lease.release();
  },
};

/** The scenarios that apply to a setup, by their titles. */
export function scenariosOf({ strategy, client }: Setup): Readonly<Record<string, Scenario>> {
  const withDataSource = (scenarios: typeof TYPEORM): Scenarios =>
    Object.fromEntries(
      Object.entries(scenarios).map(([title, run]) => [
        title,
        (stage: Stage) => run(stage, stage.app.module.get(DataSource)),
      ]),
    );
  return {
    ...EVERY_CLIENT,
    ...(client === 'TypeORM' && withDataSource(TYPEORM)),
    ...(strategy === 'typeormLock' ? withDataSource(TYPEORM_LOCK) : WITH_FENCES),
  };
}
