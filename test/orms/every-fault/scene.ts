import { randomBytes } from 'node:crypto';
import { setTimeout as pause } from 'node:timers/promises';
import { Injectable, type INestApplicationContext } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import knexOf, { type Knex } from 'knex';
import { DistributedLock } from 'nestjs-distributed-lock';
import { lockTableMigration } from 'nestjs-distributed-lock/sequelize';
import { rowsOf } from '../../../libs/lock/src/sql/response-rows';
import { eventually } from '../../support/eventually';
import { openSequelize } from '../../support/orms/orms';
import {
  createMariadbDatabase,
  type MariadbServer,
  startMariadb,
} from '../../support/servers/mariadb-server';
import { startMysql } from '../../support/servers/mysql-server';
import { createPostgresDatabase, startPostgres } from '../../support/servers/postgres-server';
import { sharedRedis, type SharedServer } from '../../support/servers/shared-server';
import { dealtTo } from '../../support/servers/twins';
import { MessageRelay } from './message-relay';
import { type Client, type Database, readPages, type Setup, setupsOn } from './setups';
import { LIMITS, Timeouts } from './timeouts';

@Injectable()
export class Shop {
  @DistributedLock('stock:<key>', { transaction: true, waitTime: '1m' })
  async inTransaction(key: string, method: () => Promise<unknown>): Promise<void> {
    await method();
  }

  @DistributedLock('stock:<key>', { transaction: false, waitTime: '1m' })
  async withoutTransaction(key: string, method: () => Promise<unknown>): Promise<void> {
    await method();
  }
}

/** A lock of `typeormLock()` is always a transaction. */
@Injectable()
class ShopOfTypeormLock extends Shop {
  @DistributedLock('stock:<key>', { waitTime: '1m' })
  override async withoutTransaction(key: string, method: () => Promise<unknown>): Promise<void> {
    await method();
  }
}

type Server = Pick<MariadbServer, 'url' | 'restart' | 'stop'>;

const START: Record<Database, () => Promise<Server>> = {
  PostgreSQL: startPostgres,
  MariaDB: startMariadb,
  MySQL: startMysql,
};

/** Adds a block of tests for each setup that runs on this database. */
export function describeSetUps(
  database: Database,
  define: (scene: Scene) => void,
  setups = dealtTo(database, setupsOn(database), ({ name }) => /^typeorm/i.test(name)),
): void {
  const environment = { ...process.env };
  let [server, redis, timeouts] = [] as unknown as [Server, SharedServer, Timeouts];

  beforeAll(async () => {
    [server, redis] = await Promise.all([START[database](), sharedRedis()]);
    process.env['REDIS_URL'] = redis.url;
    timeouts = new Timeouts();
  });
  afterAll(async () => {
    timeouts.restore();
    process.env = environment;
    await Promise.all([server.stop(), redis.stop()]);
  });

  describe.each(setups)('with $name', (setup) => {
    const scene = new Scene(setup, database);
    beforeAll(() => scene.open(server, timeouts));
    afterAll(() => scene.close());
    define(scene);
  });
}

/** The application of one setup, with a relay in front of its database, and a view of that database past the relay. */
export class Scene {
  app!: INestApplicationContext;
  shop!: Shop;
  client!: Client;
  /** Gets a file of the pages. */
  load!: ReturnType<typeof readPages>['load'];
  relay!: MessageRelay;
  readonly isPostgres: boolean;
  /** Waits while {@link blockQueries} lasts. */
  readonly blockedQuery: string;
  private server!: Server;
  timeouts!: Timeouts;
  private url!: string;
  private direct!: Knex;
  private lastId = 0;

  constructor(
    readonly setup: Setup,
    readonly database: Database,
  ) {
    this.isPostgres = database === 'PostgreSQL';
    this.blockedQuery = `SELECT id FROM gate ${this.isPostgres ? 'FOR SHARE' : 'LOCK IN SHARE MODE'}`;
  }

  async open(server: Server, timeouts: Timeouts): Promise<void> {
    Object.assign(this, { server, timeouts });
    const create = this.isPostgres ? createPostgresDatabase : createMariadbDatabase;
    this.url = (await create(server.url, `db_${randomBytes(6).toString('hex')}`)).replace(
      'mariadb:',
      'mysql:',
    );
    const log = { warn: () => undefined };
    this.direct = knexOf({ client: this.isPostgres ? 'pg' : 'mysql2', connection: this.url, log });
    for (const table of ['entry', 'gate'])
      await this.direct.raw(`CREATE TABLE ${table} (id int PRIMARY KEY)`);
    await this.direct.raw('INSERT INTO gate VALUES (1)');
    // TypeORM's page has a migration.
    if (!/typeorm/i.test(this.setup.name)) {
      const sequelize = openSequelize(this.url);
      await lockTableMigration.up(sequelize).finally(() => sequelize.close());
    }
    await this.start();
  }

  async close(): Promise<void> {
    await this.stop();
    await this.direct.destroy();
  }

  /** Replaces an application that a fault has damaged. */
  async startAfresh(): Promise<void> {
    await this.stop();
    await this.start();
  }

  private async start(): Promise<void> {
    const { setup } = this;
    this.relay = await MessageRelay.open(this.url);
    process.env['DATABASE_URL'] =
      this.relay.url + (setup.hasPg ? `?query_timeout=${LIMITS.query_timeout}` : '');
    const { load, modules } = readPages(setup);
    const useClass = setup.name === 'typeormLock()' ? ShopOfTypeormLock : Shop;
    const root = { module: class {}, imports: modules, providers: [{ provide: Shop, useClass }] };
    this.app = await NestFactory.createApplicationContext(root, { logger: ['warn'], abortOnError: false });
    this.load = load;
    this.shop = this.app.get(Shop);
    this.client = setup.client(this.app, load);
    await this.shop.inTransaction('first', () => this.client.send(this.insert(this.newId())));
    expect(await this.useWholePool()).toBe(true);
  }

  /** A pool that has lost a connection never ends, so the relay closes after a while at the latest. */
  private async stop(): Promise<void> {
    await Promise.race([this.app.close().then(() => this.client.close?.()), pause(2_000)]);
    await this.relay.close();
    this.timeouts.clear();
  }

  /** The next ids up to a hundred are unused, too. */
  newId(): number {
    return (this.lastId += 100);
  }

  insert(id: number): string {
    return `INSERT INTO entry VALUES (${id})`;
  }

  /** Counts the committed rows that belong to an id of {@link newId}. */
  async stored(id: number, on: Knex = this.direct): Promise<number> {
    return (await on('entry').whereBetween('id', [id, id + 99])).length;
  }

  /** As many transactions as the pool has connections wait for each other, and commit. Resolves to whether all began in time. */
  async useWholePool(maxWait = 60_000): Promise<boolean> {
    const { poolSize } = this.setup;
    const id = this.newId();
    let arrived = 0;
    const isWhole = comesTrue(() => arrived === poolSize, maxWait);
    const meet = (index: number): Promise<unknown> =>
      this.client.transaction(async (send) => {
        await send(this.insert(id + index));
        arrived += 1;
        await isWhole;
      });
    // After a restart, each connection that had not noticed it may fail once.
    const meetAgain = (index: number) => meet(index).catch(() => meet(index));
    const ended = Promise.allSettled(Array.from({ length: poolSize }, (_, index) => meetAgain(index)));
    return (await isWhole) && (await ended).every(({ status }) => status === 'fulfilled');
  }

  /** @returns a function that lets the queries go on. */
  async blockQueries(): Promise<() => Promise<unknown>> {
    const blocker = await this.direct.transaction();
    await blocker.raw('SELECT id FROM gate FOR UPDATE');
    return async () => blocker.rollback();
  }

  async untilBlocked(): Promise<void> {
    const isBlocked = async () => (await this.sessions()).some(({ query }) => query?.includes('FROM gate'));
    await eventually('the query waits', isBlocked);
  }

  /** Lets each timeout expire that a blocked connection runs into, until the call has ended or waits for something else. */
  async expire(limit: number, call: Promise<unknown>): Promise<void> {
    let hasEnded = false;
    void Promise.allSettled([call]).then(() => (hasEnded = true));
    while ((await comesTrue(() => hasEnded || this.timeouts.expire(limit), 500)) && !hasEnded) await pause(5);
  }

  /** The server ends the session of the connection that the relay watches. Resolves when the client has closed it, too. */
  async endSession(): Promise<void> {
    const { relay } = this;
    const id = (await this.sessions()).find(({ port }) => Number(port) === relay.watchedPort)?.id;
    expect(id).toBeDefined();
    await this.direct.raw(this.isPostgres ? `SELECT pg_terminate_backend(${id})` : `KILL ${id}`);
    await this.untilClosed();
  }

  async restartServer(): Promise<void> {
    await this.server.restart();
    await this.untilClosed();
  }

  /** postgres.js loses a connection that gets a query in the moment of its closing, with or without the library. */
  async untilClosed(): Promise<void> {
    await eventually('the client closes the connection', () => this.relay.isWatchedClosed);
    await pause(5);
  }

  /** Whether a query runs, or a transaction is open. MySQL and MariaDB show such a transaction by its rows. */
  async hasOpenWork(id: number): Promise<boolean> {
    if ((await this.sessions()).some(({ busy }) => busy)) return true;
    if (this.isPostgres) return false;
    const config = { isolationLevel: 'read uncommitted' } as const;
    return (await this.direct.transaction((tx) => this.stored(id, tx), config)) !== (await this.stored(id));
  }

  private async sessions() {
    const sql = this.isPostgres
      ? `SELECT pid AS id, client_port AS port, state <> 'idle' AS busy, CASE state WHEN 'active' THEN query END AS query
         FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()`
      : `SELECT id AS id, SUBSTRING_INDEX(host, ':', -1) AS port, command <> 'Sleep' AS busy, info AS query
         FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()`;
    const rows: unknown = rowsOf(await this.direct.raw(sql));
    return rows as { id: number; port: unknown; busy: unknown; query: string | null }[];
  }
}

export async function comesTrue(condition: () => boolean | Promise<boolean>, maxWait: number) {
  const end = Date.now() + maxWait;
  while (!(await condition())) {
    if (Date.now() > end) return false;
    await pause(5);
  }
  return true;
}
