import { randomBytes } from 'node:crypto';
import {
  createMariadbDatabase,
  type MariadbServer,
  startMariadb,
} from '../support/servers/mariadb-server.js';
import { type MongodbServer, startMongodb } from '../support/servers/mongodb-server.js';
import { type MysqlServer, startMysql } from '../support/servers/mysql-server.js';
import { type PostgresServer, startPostgres } from '../support/servers/postgres-server.js';
import { provideServer } from '../support/servers/provide-servers.js';
import { type RedisServer, startRedis } from '../support/servers/redis-server.js';
import { stopServersOf } from '../support/servers/throwaway-server.js';
import type { SceneEnvironment } from './consumer-project.js';
import type { FurtherServer } from './consumers.js';

/** The servers that all scenes share; each gets a database and a prefix of its own. */
export class SceneServers {
  private mariadb: Promise<MariadbServer> | undefined;
  private mysql: Promise<MysqlServer> | undefined;
  private mongodb: Promise<MongodbServer> | undefined;

  private constructor(
    private readonly postgres: PostgresServer,
    private readonly redis: RedisServer,
    private readonly masters: readonly RedisServer[],
  ) {}

  /** @param say - gets a line per change to this machine, for example when Redis is installed */
  static async start(say: (line: string) => void): Promise<SceneServers> {
    for (const kind of ['redis', 'postgresql', 'mariadb', 'mysql'] as const)
      await provideServer(kind, { say });
    const [postgres, redis, ...masters] = await Promise.all([
      startPostgres(),
      ...[startRedis(), startRedis(), startRedis(), startRedis()],
    ]);
    return new SceneServers(postgres, redis, masters);
  }

  async environment(further: readonly FurtherServer[] = []): Promise<SceneEnvironment> {
    const addresses = await Promise.all(
      further.map(async (name) => [name, await this.databaseOn(name)] as const),
    );
    return {
      ...Object.fromEntries(addresses),
      REDIS_URL: this.redis.url,
      QUORUM_URLS: this.masters.map(({ url }) => url).join(),
      POSTGRES_URL: await this.postgres.createDatabase(),
      LOCK_PREFIX: `scene-${randomBytes(6).toString('hex')}:`,
    };
  }

  /** Starts the server when the first scene needs it. */
  private async databaseOn(server: FurtherServer): Promise<string> {
    const name = `db_${randomBytes(6).toString('hex')}`;
    if (server === 'MARIADB_URL') return (await (this.mariadb ??= startMariadb())).createDatabase();
    if (server === 'MYSQL_URL') return createMariadbDatabase((await (this.mysql ??= startMysql())).url, name);
    this.mongodb ??= provideServer('mongodb', { say: console.log }).then(startMongodb);
    return Object.assign(new URL((await this.mongodb).url), { pathname: name }).href;
  }
}

export function stopSceneServers(): Promise<void> {
  return stopServersOf(globalThis);
}
