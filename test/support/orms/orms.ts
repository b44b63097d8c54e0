/** MikroORM and Sequelize, each with the table `Stock`, behind one interface. */
import { setTimeout as sleep } from 'node:timers/promises';
import { EntitySchema, MikroORM, RequestContext, Utils, type Options } from '@mikro-orm/core';
import { MariaDbDriver } from '@mikro-orm/mariadb';
import { MySqlDriver } from '@mikro-orm/mysql';
import { PostgreSqlDriver, type EntityManager } from '@mikro-orm/postgresql';
import type { Provider } from '@nestjs/common';
import type { DataLayerOptions, LockTransactionsFactory } from 'nestjs-distributed-lock';
import { LockTableSchema, mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { DataTypes, Sequelize, type Transaction } from 'sequelize';

export interface Orm {
  readonly provider: Provider;
  transactions(options?: DataLayerOptions): LockTransactionsFactory;
  /** Runs work in the context that a request has. */
  request<T>(work: () => Promise<T>): Promise<T>;
  /** `handle` is what a transaction passes to its work. */
  query(sql: string, handle?: unknown): Promise<unknown>;
  transaction<T>(work: (handle?: unknown) => Promise<T>, handle?: unknown, isolation?: string): Promise<T>;
  /** Reads the stock with the ORM's own methods, and changes its quantity unless that would fall below 0. */
  add(amount: number, handle?: unknown, afterRead?: () => Promise<unknown>): Promise<boolean>;
  close(): Promise<unknown>;
}

export const StockSchema = new EntitySchema<{ id: number; quantity: number }>({
  name: 'Stock',
  tableName: 'Stock',
  properties: { id: { type: 'integer', primary: true, autoincrement: false }, quantity: { type: 'integer' } },
});

/** The package `mariadb` gives a login one second, which is too short on a busy machine. MikroORM 7 doesn't use it. */
const LONG_LOGIN_TIMEOUT = { connectTimeout: 30_000 };

export function mikroOrmOptions(url: string, more: Partial<Options> = {}): Options {
  const driver = url.startsWith('postgres')
    ? PostgreSqlDriver
    : url.startsWith('mysql')
      ? MySqlDriver
      : MariaDbDriver;
  return {
    driver,
    clientUrl: url,
    entities: [StockSchema, LockTableSchema],
    pool: { min: 0, max: 30 },
    ...(driver === MariaDbDriver &&
      Utils.getORMVersion().startsWith('6.') && { driverOptions: { connection: LONG_LOGIN_TIMEOUT } }),
    ...more,
  };
}

export function openSequelize(url: string, more: object = {}): Sequelize {
  const login = url.startsWith('mariadb') && { dialectOptions: { ...LONG_LOGIN_TIMEOUT } };
  return new Sequelize(url, { logging: false, pool: { max: 30 }, ...login, ...more });
}

export const ORMS = {
  async MikroORM(url: string): Promise<Orm> {
    const orm = await MikroORM.init(mikroOrmOptions(url));
    const em = orm.em as EntityManager;
    return {
      provider: { provide: MikroORM, useValue: orm },
      transactions: mikroOrmTransactions,
      request: (work) => RequestContext.create(em, work),
      query: (sql, handle = em) => (handle as EntityManager).execute(sql),
      transaction: (work, handle = em, isolation = 'read committed') =>
        (handle as EntityManager).transactional(work, { isolationLevel: isolation as never }),
      async add(amount, _handle, afterRead) {
        const stock = await em.findOneOrFail(StockSchema, 1);
        await afterRead?.();
        if (stock.quantity + amount < 0) return false;
        stock.quantity += amount;
        await em.flush();
        return true;
      },
      // Kysely, which MikroORM 7 uses, keeps a connection whose ROLLBACK has failed. Its pool would wait for that for ever.
      close: () => Promise.race([orm.close(), sleep(5_000, undefined, { ref: false })]),
    };
  },

  async Sequelize(url: string): Promise<Orm> {
    const sequelize = openSequelize(url);
    const Stock = sequelize.define(
      'Stock',
      { quantity: DataTypes.INTEGER },
      { tableName: 'Stock', timestamps: false },
    );
    await sequelize.authenticate();
    const within = (handle: unknown) => ({ transaction: handle as Transaction | undefined });
    return {
      provider: { provide: Sequelize, useValue: sequelize },
      transactions: sequelizeTransactions,
      request: (work) => work(),
      // With version 3 of its driver, the dialect mariadb fails on the rows of a raw query.
      query: (sql, handle) =>
        sequelize.query(sql, { ...within(handle), ...(sql.startsWith('SELECT') && { type: 'SELECT' }) }),
      transaction: (work, handle, isolation = 'read committed') =>
        sequelize.transaction({ ...within(handle), isolationLevel: isolation.toUpperCase() as never }, work),
      async add(amount, handle, afterRead) {
        const stock = await Stock.findByPk(1, { ...within(handle), rejectOnEmpty: true });
        await afterRead?.();
        const quantity = Number(stock.get('quantity')) + amount;
        if (quantity >= 0) await stock.update({ quantity }, within(handle));
        return quantity >= 0;
      },
      close: () => sequelize.close(),
    };
  },
};

export const ORM_NAMES = Object.keys(ORMS) as (keyof typeof ORMS)[];

export function isOrm(name: string): name is keyof typeof ORMS {
  return name in ORMS;
}
