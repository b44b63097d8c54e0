import { setTimeout as sleep } from 'node:timers/promises';
import { startMariadb } from '../../../test/support/servers/mariadb-server';
import { startMysql } from '../../../test/support/servers/mysql-server';
import { startPostgres } from '../../../test/support/servers/postgres-server';
import { provideServer } from '../../../test/support/servers/provide-servers';
import { StatementProxy } from '../../../test/support/statement-proxy';
import { isWanted, type Benchmark, type Report, type Settings } from '../benchmark';
import { Worker } from '../workers/team';
import type { OpenInput, Way } from './one-sale.worker';
import { checkBooks, openBooks, resetBooks } from './sale-books';
import type { Stores } from './sale-shop';

const DATABASES = [
  { name: 'PostgreSQL', kind: 'postgresql', start: () => startPostgres() },
  { name: 'MariaDB', kind: 'mariadb', start: () => startMariadb() },
  { name: 'MySQL', kind: 'mysql', start: () => startMysql() },
] as const;

/** Of a sale alone, and from the commit of another server's sale to its own. */
type Trips = readonly [alone: number, hot: number];

/** `redisLock` comes before the others, because it refuses the rows that they leave in the lock table. */
const WAYS: readonly { readonly way: Way; readonly goal?: Trips }[] = [
  { way: 'row lock' },
  { way: 'typeorm-transactional' },
  { way: 'redisLock', goal: [7, 7] },
  { way: 'typeormLock', goal: [6, 5] },
  { way: 'mapped row', goal: [6, 5] },
  { way: 'lockedRow', goal: [5, 4] },
];

/** How long a sale gets to begin its wait. */
const ARRIVAL_MS = 200;

export const trips: Benchmark = {
  name: 'trips',
  subject: 'the round trips of a sale, counted as messages to the stores',
  seconds: 20,
  run,
};

async function run(settings: Settings): Promise<Report> {
  const redis = await settings.startRedis();
  const ways = WAYS.filter(({ way }) => isWanted(settings, way)).map((way) => ({
    ...way,
    counted: [] as Trips[],
  }));
  for (const { name, kind, start } of DATABASES) {
    settings.progress(`start ${name}`);
    await provideServer(kind, { say: (line) => console.log(line) });
    const server = await start();
    try {
      const books = await openBooks(server.url);
      for (const { way, counted } of ways) {
        await resetBooks(books);
        counted.push(await count(way, { database: server.url, redis: redis.url }));
        await checkBooks(books, SALES);
      }
      await books.destroy();
    } finally {
      await server.stop();
    }
  }
  return {
    tables: [
      {
        title: 'Round trips per sale: first with a free lock, then with servers queueing for it',
        columns: ['', ...DATABASES.map(({ name }) => name)],
        rows: ways.map(({ way, counted }) => [way, ...counted.map((each) => each.join(', '))]),
      },
    ],
    targets: ways.flatMap(({ way, goal, counted }) => {
      if (goal === undefined) return [];
      const most = goal.map((_, at) => Math.max(...counted.map((each) => each[at])));
      const met = most.every((value, at) => value <= goal[at]);
      return {
        benchmark: 'trips',
        what: `${way}, alone and hot`,
        goal: goal.join(', '),
        measured: most.join(', '),
        met,
      };
    }),
    plots: [],
  };
}

/** How many sales {@link count} makes. */
const SALES = 5;

/** The release in Redis counts only where the next holder waits for it. */
async function count(way: Way, stores: Stores): Promise<Trips> {
  const [holder, waiter] = await Promise.all([Seller.open(way, stores), Seller.open(way, stores)]);
  try {
    for (const seller of [holder, waiter]) await seller.do('begin', 'finish');
    await sleep(ARRIVAL_MS);
    const begun = await holder.do('begin');
    const alone = begun.redis + begun.database + (await holder.do('finish')).database;
    await holder.do('begin');
    const waiting = waiter.do('begin');
    await sleep(ARRIVAL_MS);
    const [sent, told] = [waiter.sent.database, holder.sent.redis];
    await Promise.all([holder.do('finish'), waiting]);
    await waiter.do('finish');
    return [alone, holder.sent.redis - told + waiter.sent.database - sent];
  } finally {
    await Promise.all([holder.close(), waiter.close()]);
  }
}

type Messages = Readonly<Record<keyof Stores, number>>;

/** A server whose messages are counted. */
class Seller {
  private readonly worker = new Worker('benchmarks/one-sale.worker');

  private constructor(
    private readonly database: StatementProxy,
    private readonly redis: StatementProxy,
  ) {}

  static async open(way: Way, stores: Stores): Promise<Seller> {
    const seller = new Seller(
      await StatementProxy.open(stores.database),
      await StatementProxy.open(stores.redis),
    );
    const input: OpenInput = { way, stops: true, database: seller.database.url, redis: seller.redis.url };
    await seller.worker.ask('open', input);
    return seller;
  }

  get sent(): Messages {
    return { database: this.database.sent.length, redis: this.redis.sent.length };
  }

  /** Resolves to the messages that the steps have sent. */
  async do(...steps: readonly ('begin' | 'finish')[]): Promise<Messages> {
    const before = this.sent;
    for (const step of steps) await this.worker.ask(step, undefined);
    return { database: this.sent.database - before.database, redis: this.sent.redis - before.redis };
  }

  async close(): Promise<void> {
    await this.worker.kill();
    await Promise.all([this.database.close(), this.redis.close()]);
  }
}
