/* oxlint-disable typescript/no-explicit-any -- applications wrap members that have no types */
/* oxlint-disable typescript/no-unsafe-assignment, typescript/no-unsafe-call, typescript/no-unsafe-member-access, typescript/no-unsafe-return, typescript/no-unsafe-argument */
// The ways in which applications give a connection or transaction the tenant of its request.
import { AsyncLocalStorage } from 'node:async_hooks';
import type { DataSource, EntitySubscriberInterface, QueryRunner } from 'typeorm';

export const tenant = new AsyncLocalStorage<string>();

/** The statement that sets a tenant: by default that of the running request. */
export type Setter = (name?: string) => string;

export interface Hook {
  readonly title: string;
  readonly install: (source: DataSource, set: Setter) => void;
  /** Whether it is installed before the application starts. */
  readonly isEarly?: boolean;
  /** Whether an idle connection has no tenant. */
  readonly resets?: boolean;
}

const restorers: (() => void)[] = [];

export function unwrapAll(): void {
  for (const restore of restorers.splice(0).reverse()) restore();
}

export function wrap(
  target: any,
  name: string,
  wrapper: (this: any, inner: any, ...args: any[]) => unknown,
): void {
  const inner = target[name];
  target[name] = function (...args: unknown[]) {
    return wrapper.call(this, inner.bind(this), ...args);
  };
  restorers.push(() => (target[name] = inner));
}

/** Sends past TypeORM, with either driver. */
function sendRaw(client: any, sql: string): Promise<unknown> {
  return (client.promise?.() ?? client).query(sql);
}

function setAfterStart(runner: object, set: Setter): void {
  wrap(runner, 'startTransaction', async function (start, level) {
    await start(level);
    await this.query(set());
  });
}

const ON_RUNNER: Record<string, (runner: object, set: Setter) => void> = {
  'connect, reset in release': (runner, set) => {
    wrap(runner, 'connect', function (connect) {
      return (this.prepared ??= connect().then((client: unknown) =>
        sendRaw(client, set()).then(() => client),
      ));
    });
    wrap(runner, 'release', async function (release) {
      if (!this.isReleased) await this.query(set(''));
      return release();
    });
  },
  'query, reset after each': (runner, set) =>
    wrap(runner, 'query', async (query, sql, ...more) => {
      await query(set());
      const answer = await query(sql, ...more);
      await query(set(''));
      return answer;
    }),
  'query that comments, and acts on the begin': (runner, set) =>
    wrap(runner, 'query', async function (query, sql, ...more) {
      const answer = await query(`${sql} /* traced */`, ...more);
      if (sql === 'START TRANSACTION') await this.query(set());
      return answer;
    }),
  startTransaction: setAfterStart,
  'startTransaction, past TypeORM': (runner, set) =>
    wrap(runner, 'startTransaction', async function (start, level) {
      await start(level);
      await sendRaw(await this.connect(), set());
    }),
  'startTransaction, reset in commit and rollback': (runner, set) => {
    setAfterStart(runner, set);
    for (const name of ['commitTransaction', 'rollbackTransaction'])
      wrap(runner, name, async function (end) {
        await end();
        await this.query(set(''));
      });
  },
};

export function onRunnersOf(maker: object, change: (runner: QueryRunner) => void): void {
  wrap(maker, 'createQueryRunner', (create, mode) => {
    const runner = create(mode);
    change(runner);
    return runner;
  });
}

const PLACES: Record<string, (source: DataSource, change: (runner: object) => void) => void> = {
  'the driver': ({ driver }, change) => onRunnersOf(driver, change),
  'the data source, before the start': onRunnersOf,
  'the data source': onRunnersOf,
  'the class of data sources': (source, change) => onRunnersOf(Object.getPrototypeOf(source), change),
  'the class of runners': ({ driver }, change) =>
    change(Object.getPrototypeOf(driver.createQueryRunner('master'))),
  'a subclass of runners, before the start': ({ driver }, change) => {
    const Base: any = driver.createQueryRunner('master').constructor;
    const Subclass: any = class extends Base {};
    change(Subclass.prototype);
    driver.createQueryRunner = (mode) => new Subclass(driver, mode);
  },
};

const SUBSCRIBERS: Record<string, (set: Setter) => EntitySubscriberInterface> = {
  afterTransactionStart: (set) => ({ afterTransactionStart: ({ queryRunner }) => queryRunner.query(set()) }),
  'beforeTransactionStart, reset after the end': (set) => ({
    beforeTransactionStart: ({ queryRunner }) => queryRunner.query(set()),
    afterTransactionCommit: ({ manager }) => manager.query(set('')),
    afterTransactionRollback: async ({ queryRunner }) => sendRaw(await queryRunner.connect(), set('')),
  }),
  beforeQuery: (set) => ({
    beforeQuery: ({ query, queryRunner }) => (query === set() ? undefined : queryRunner.query(set())),
  }),
  'afterQuery of the begin': (set) => ({
    afterQuery: ({ query, queryRunner }) =>
      query === 'START TRANSACTION' ? queryRunner.query(set()) : undefined,
  }),
};

export const HOOKS: readonly Hook[] = [
  {
    title: 'obtainMasterConnection, reset by a listener of the pool',
    resets: true,
    install({ driver }, set) {
      wrap(driver, 'obtainMasterConnection', async (obtain) => {
        const got = await obtain();
        await sendRaw([got].flat()[0], set());
        return got;
      });
      poolOf(driver).on(
        'release',
        (...args: unknown[]) => void sendRaw(args.at(-1), set('')).catch(() => undefined),
      );
    },
  },
  {
    title: 'a subscriber that reads what a wrapper has put on the runner',
    install(source, set) {
      onRunnersOf(source, (runner) => Object.assign(runner, { data: { name: tenant.getStore() }, set }));
      source.subscribers.push({
        afterTransactionStart: ({ queryRunner }: any) =>
          queryRunner.query(queryRunner.set(queryRunner.data.name)),
      });
    },
  },
  ...(['asks for', 'has kept'] as const).map((way): Hook => ({
    title: `a proxy of the runner that ${way} its query()`,
    install: ({ driver }, set) =>
      wrap(driver, 'createQueryRunner', (create, mode) => {
        const runner = create(mode);
        const send =
          way === 'has kept' ? runner.query.bind(runner) : (...args: unknown[]) => runner.query(...args);
        const query = (...args: unknown[]) => send(set()).then(() => send(...args));
        // TypeORM can't close a data source if these two get different objects.
        Object.assign(runner, { connect: runner.connect.bind(runner), release: runner.release.bind(runner) });
        return new Proxy(runner, { get: (_runner, name) => (name === 'query' ? query : runner[name]) });
      }),
  })),
  ...Object.entries(SUBSCRIBERS).map(([title, make]): Hook => ({
    title,
    resets: title.includes('reset'),
    install: (source, set) => void source.subscribers.push(make(set)),
  })),
  ...Object.entries(ON_RUNNER).flatMap(([method, change]) =>
    Object.entries(PLACES).map(([place, at]): Hook => ({
      title: `${method}: on ${place}`,
      isEarly: place.includes('before'),
      resets: method.includes('reset'),
      install: (source, set) => at(source, (runner) => change(runner, set)),
    })),
  ),
];

/** With a full pool, this listener runs in the context of another caller, also without the library. */
export const AT_ACQUIRE: Hook = {
  title: 'the pool’s acquire',
  install: ({ driver }, set) =>
    void poolOf(driver).on('acquire', (client: unknown) => void sendRaw(client, set())),
};

function poolOf(driver: any): any {
  return driver.master ?? driver.pool;
}

/** Asks this many connections of the pool, past all wrappers. */
export async function askIdle({ driver }: DataSource, count: number, sql: string): Promise<unknown[]> {
  const answers: any[] = await Promise.all(Array.from({ length: count }, () => sendRaw(poolOf(driver), sql)));
  return answers.map((answer) => (answer.rows ?? answer[0])[0]);
}
