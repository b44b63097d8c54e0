import { randomBytes } from 'node:crypto';
import type { LaunchEnvironment, LockChoice } from '../launcher/launch-settings.js';
import {
  createPostgresDatabase,
  dropPostgresDatabase,
  startPostgres,
} from '../../test/support/servers/postgres-server.js';
import { tryToProvide } from '../../test/support/servers/provide-servers.js';
import { startRedis } from '../../test/support/servers/redis-server.js';
import { MissingServer, type ServerKind } from '../../test/support/servers/server-package.js';
import { EmbeddedServer } from './embedded-server.js';

/** A server that the scenes share. */
interface Store {
  readonly url: string;
  stop(): Promise<void>;
}

/** The environment of a scene's servers: the lock strategy with its address, and an empty database. */
export type SceneEnvironment = Partial<LaunchEnvironment> & { readonly POSTGRES_URL: string };

/**
 * The servers of REDIS_URL, REDIS_URLS and POSTGRES_URL. Those that are not set are started here. Without a PostgreSQL, each
 * scene gets an embedded database.
 */
export class SceneStores {
  private redis: Store | undefined;
  private masters: readonly Store[] | undefined;
  private postgres: Store | undefined;
  private readonly databases: string[] = [];
  private readonly embedded = new Set<Store>();

  get isEmbedded(): boolean {
    return this.postgres === undefined;
  }

  /** Installs PostgreSQL first where it is missing and can be installed, and says so. */
  async startPostgres(say: (line: string) => void): Promise<void> {
    this.postgres = givenStore(process.env.POSTGRES_URL);
    if (this.postgres) return;
    if (await tryToProvide('postgresql', { say })) this.postgres = await startPostgres();
  }

  /** Installs Redis first where it is missing and can be installed, and says so. */
  async startRedis(say: (line: string) => void): Promise<void> {
    this.redis = givenStore(process.env.REDIS_URL);
    this.masters = givenStores(process.env.REDIS_URLS);
    if (this.redis && this.masters) return;
    if (!(await tryToProvide('redis', { say }))) return;
    this.redis ??= await startRedis();
    this.masters ??= await Promise.all([startRedis(), startRedis(), startRedis()]);
  }

  /** The server without which a strategy can't be played; undefined when it can. */
  missingFor(strategy: LockChoice): ServerKind | undefined {
    if ((strategy === 'redis' && !this.redis) || (strategy === 'quorum' && !this.masters)) return 'redis';
    return strategy === 'typeorm' && this.isEmbedded ? 'postgresql' : undefined;
  }

  /** The environment of the shop's servers in one scene, with an empty database of its own. */
  async environmentFor(strategy: LockChoice): Promise<SceneEnvironment> {
    const missing = this.missingFor(strategy);
    if (missing !== undefined) throw new MissingServer(missing);
    return {
      LOCK_STRATEGY: strategy,
      POSTGRES_KIND: this.isEmbedded ? 'embedded' : 'server',
      POSTGRES_URL: await this.emptyDatabase(),
      ...(strategy === 'redis' && this.redis ? { REDIS_URL: this.redis.url } : {}),
      ...(strategy === 'quorum' && this.masters
        ? { REDIS_URLS: this.masters.map(({ url }) => url).join(',') }
        : {}),
    };
  }

  /** Stops the embedded database of a finished scene, because each takes hundreds of megabytes. */
  async release({ POSTGRES_URL }: SceneEnvironment): Promise<void> {
    for (const server of this.embedded) if (server.url === POSTGRES_URL) await server.stop();
  }

  async stop(): Promise<void> {
    const { postgres } = this;
    if (postgres) await Promise.all(this.databases.map((name) => dropPostgresDatabase(postgres.url, name)));
    const others = [...(this.masters ?? []), ...this.embedded];
    await Promise.all([this.redis?.stop(), postgres?.stop(), ...others.map((store) => store.stop())]);
  }

  private async emptyDatabase(): Promise<string> {
    if (!this.postgres) {
      const server = new EmbeddedServer();
      await server.start();
      this.embedded.add(server);
      return server.url;
    }
    const name = `shop_${randomBytes(6).toString('hex')}`;
    const url = await createPostgresDatabase(this.postgres.url, name);
    this.databases.push(name);
    return url;
  }
}

function givenStore(url: string | undefined): Store | undefined {
  return url === undefined || url === '' ? undefined : { url, stop: () => Promise.resolve() };
}

function givenStores(urls: string | undefined): readonly Store[] | undefined {
  const stores = urls?.split(',').flatMap((url) => givenStore(url) ?? []);
  return stores?.length ? stores : undefined;
}
