/** The scenes that play in a running application. Each is written once, for all setups, with and without the library. */
import { setTimeout as sleep } from 'node:timers/promises';
import type { Application } from './application';
import { QUANTITY, STOCK_ROWS, type Session } from './database';

/** What the table needs to know of a scene. */
export interface SceneOutline {
  /** The title of the row for one size. */
  title(size: number): string;
  /** Ascending. */
  readonly sizes: readonly number[];
  /** The most CPU time for a size, in multiples of that by hand. A size without a goal has no row, and only shows the growth. */
  readonly goals: Readonly<Record<number, number>>;
  /** The title of the row that shows the growth, which takes three sizes. */
  readonly growthTitle?: string;
}

export interface Scene extends SceneOutline {
  /** Builds the input before the clock starts. The call that it returns resolves to whether its result is right. */
  prepare(application: Application, size: number): () => Promise<boolean>;
  /** Where the calls leave rows or jobs. */
  readonly store?: {
    perCall(size: number): number;
    count(application: Application): Promise<number>;
    clear(application: Application): Promise<unknown>;
  };
}

const GOAL = 5;
const LONG_STATEMENT_GOAL = 3;
const NO_LOCK_GOAL = 1.5;
/** The length of an inline value, with its quotes and separators. */
const VALUE_BYTES = 50;
const STATEMENT_SIZES = {
  sizes: [1_000, 100_000, 1_000_000],
  goals: { 1_000: GOAL, 1_000_000: LONG_STATEMENT_GOAL },
};

export const SCENES = {
  sale: {
    title: () => 'a sale',
    sizes: [1],
    goals: { 1: GOAL },
    prepare:
      ({ locking }) =>
      () =>
        locking.lock(0, async (session) => {
          const quantity = await session.readQuantity(0);
          await session.writeQuantity(0);
          return quantity === QUANTITY;
        }),
  },

  queryWithoutLock: {
    title: () => 'no lock: a small query',
    sizes: [1],
    goals: { 1: NO_LOCK_GOAL },
    prepare:
      ({ client }) =>
      async () =>
        (await client.readQuantity(0)) === QUANTITY,
  },

  transactionWithoutLock: {
    title: (size) => `no lock: a transaction, ${counted(size, 'row')}`,
    sizes: [10, 10_000],
    goals: { 10: NO_LOCK_GOAL, 10_000: NO_LOCK_GOAL },
    prepare:
      ({ client }, size) =>
      () =>
        client.transaction(async (session) => (await session.findStocks(size)).length === size),
  },

  queries: {
    title: (size) => counted(size, 'small query', 'small queries'),
    sizes: [10, 100, 1_000],
    goals: { 10: GOAL, 1_000: GOAL },
    growthTitle: 'growth per query',
    prepare:
      ({ locking }, size) =>
      () =>
        locking.lock(0, async (session) => {
          let sum = 0;
          for (let id = 0; id < size; id += 1) sum += await session.readQuantity(id);
          return sum === size * QUANTITY;
        }),
  },

  select: {
    title: (size) => `a raw SELECT of ${bytes(size)}`,
    ...STATEMENT_SIZES,
    growthTitle: 'growth per byte of a SELECT',
    prepare({ locking }, size) {
      const values = inlineValues(size).join(',  ');
      const sql = `SELECT count(*) AS found FROM (SELECT 'a' AS body) AS one WHERE body IN (${values}, 'a')`;
      return () => locking.lock(0, async (session) => (await selectCount(session, unique(sql))) === 1);
    },
  },

  insert: {
    title: (size) => `a raw INSERT of ${bytes(size)}`,
    ...STATEMENT_SIZES,
    growthTitle: 'growth per byte of an INSERT',
    prepare({ locking }, size) {
      const sql = `INSERT INTO note (body) VALUES (${inlineValues(size).join('),(')})`;
      return () => locking.lock(0, (session) => session.execute(unique(sql)).then(() => true));
    },
    store: {
      perCall: (size) => size / VALUE_BYTES,
      count: ({ client }) => selectCount(client, 'SELECT count(*) AS found FROM note'),
      clear: ({ client }) => client.execute('TRUNCATE TABLE note'),
    },
  },

  results: {
    title: (size) => `a result of ${counted(size, 'row')}`,
    sizes: [10, 10_000, STOCK_ROWS],
    goals: { 10: GOAL, [STOCK_ROWS]: GOAL },
    growthTitle: 'growth per row',
    prepare:
      ({ locking }, size) =>
      () =>
        locking.lock(0, async (session) => (await session.findStocks(size)).length === size),
  },

  nested: {
    title: (size) => `nested calls, depth ${size}`,
    sizes: [1, 5, 20, 80],
    goals: { 1: GOAL, 5: GOAL, 20: GOAL },
    growthTitle: 'growth per level',
    prepare: (application, size) => nest(application, size, 'lockInside'),
  },

  savepoints: {
    title: (size) => `depth ${size}, against savepoints by hand`,
    sizes: [5, 20],
    goals: { 5: GOAL, 20: GOAL },
    prepare: (application, size) => nest(application, size, 'lockInSavepoint'),
  },

  keys: {
    title: (size) => `an array of ${counted(size, 'key')}`,
    sizes: [2, 30, 300],
    goals: { 2: GOAL, 300: GOAL },
    growthTitle: 'growth per key',
    prepare({ locking }, size) {
      const ids = Array.from({ length: size }, (_, id) => id);
      return () => locking.lockAll(ids, readsStock);
    },
  },

  jobs: {
    title: (size) => counted(size, 'queue job'),
    sizes: [1, 50, 500],
    goals: { 1: GOAL, 500: GOAL },
    growthTitle: 'growth per job',
    prepare:
      ({ locking, queue }, size) =>
      () =>
        locking.lock(0, async (session) => {
          // The library holds a job back only after a write.
          await session.writeQuantity(0);
          for (let order = 0; order < size; order += 1) await queue.add('mail', { order });
          return true;
        }),
    store: {
      perCall: (size) => size,
      async count({ queue }) {
        // On a busy machine, a call may return before all of its jobs are started.
        while ((await queue.getDelayedCount()) > 0) await sleep(20);
        return queue.getWaitingCount();
      },
      clear: ({ queue }) => queue.drain(),
    },
  },

  interceptor: {
    title: (size) => `the interceptor, a body of ${counted(size, 'item')}`,
    sizes: [1, 2_000],
    goals: { 1: GOAL, 2_000: GOAL },
    prepare(application, size) {
      const order = { items: Array.from({ length: size }, (_, id) => ({ id, name: `product ${id}` })) };
      return async () => {
        const { items, quantity } = await application.post(order);
        return quantity === QUANTITY && items.length === size;
      };
    },
  },
} satisfies Record<string, Scene>;

export type SceneName = keyof typeof SCENES;

/** Each level locks another stock, and the innermost one reads. */
function nest(
  { locking }: Application,
  depth: number,
  how: 'lockInside' | 'lockInSavepoint',
): () => Promise<boolean> {
  const descend = (session: Session, level: number): Promise<boolean> =>
    level === depth
      ? readsStock(session)
      : locking[how](session, level, (inner) => descend(inner, level + 1));
  return () => locking.lock(0, (session) => descend(session, 1));
}

async function readsStock(session: Session): Promise<boolean> {
  return (await session.readQuantity(0)) === QUANTITY;
}

async function selectCount(session: Session, sql: string): Promise<number> {
  const [{ found }] = await session.select<{ found: string | number | bigint }>(sql);
  return Number(found);
}

/** Quoted texts of short words. Each leaves three bytes for its separator. */
function inlineValues(size: number): readonly string[] {
  return Array.from(
    { length: size / VALUE_BYTES },
    (_, at) => `'${String(at).padEnd(VALUE_BYTES - 5, 'ab ')}'`,
  );
}

let statements = 0;

/** A statement with inline values is new each time, so no cache of texts may help. */
function unique(sql: string): string {
  statements += 1;
  return `${sql} -- ${statements}`;
}

function counted(count: number, one: string, many = `${one}s`): string {
  return `${count.toLocaleString('en-US')} ${count === 1 ? one : many}`;
}

function bytes(size: number): string {
  return size < 1_000_000 ? `${size / 1_000} kB` : `${size / 1_000_000} MB`;
}
