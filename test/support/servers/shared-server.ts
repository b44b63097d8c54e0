import { randomBytes } from 'node:crypto';
import { requireChosen } from './chosen-databases';
import { createMariadbDatabase, dropMariadbDatabase, startMariadb } from './mariadb-server';
import { startMysql } from './mysql-server';
import { createPostgresDatabase, dropPostgresDatabase, startPostgres } from './postgres-server';
import { startRedis } from './redis-server';
import { startedServers } from './throwaway-server';

/** A server that other tests may use at the same time, so no test may break it. */
export interface SharedServer {
  readonly url: string;
  stop(): Promise<void>;
}

// Read once, because tests of the documents set these variables for their applications.
const { REDIS_URL, POSTGRES_URL, MARIADB_URL, MYSQL_URL } = process.env;

/** The Redis of REDIS_URL, or a throwaway one. Each test needs keys of its own. */
export async function sharedRedis(): Promise<SharedServer> {
  return REDIS_URL ? { url: REDIS_URL, stop: async () => undefined } : startRedis();
}

/** A new database on the PostgreSQL of POSTGRES_URL, or on a throwaway one. */
export async function sharedPostgres(): Promise<SharedServer> {
  requireChosen('postgres');
  return POSTGRES_URL
    ? newDatabase(POSTGRES_URL, createPostgresDatabase, dropPostgresDatabase)
    : startPostgres();
}

/** A new database on the MariaDB of MARIADB_URL, or on a throwaway one. */
export async function sharedMariadb(): Promise<SharedServer> {
  requireChosen('mariadb');
  return MARIADB_URL ? newDatabase(MARIADB_URL, createMariadbDatabase, dropMariadbDatabase) : startMariadb();
}

/** A new database on the MySQL of MYSQL_URL, or on a throwaway one. */
export async function sharedMysql(): Promise<SharedServer> {
  requireChosen('mysql');
  return MYSQL_URL ? newDatabase(MYSQL_URL, createMariadbDatabase, dropMariadbDatabase) : startMysql();
}

/** It is dropped by `stop()`, or at the end of the test file. */
async function newDatabase(
  server: string,
  create: (url: string, name: string) => Promise<string>,
  drop: (url: string, name: string) => Promise<void>,
): Promise<SharedServer> {
  const name = `lock_test_${randomBytes(6).toString('hex')}`;
  const created = create(server, name);
  const database = {
    async stop(): Promise<void> {
      if (!startedServers(globalThis).delete(database)) return;
      await created.then(
        () => drop(server, name),
        () => undefined,
      );
    },
  };
  startedServers(globalThis).add(database);
  return { url: await created, stop: database.stop };
}
