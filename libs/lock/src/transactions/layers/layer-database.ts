/** Finds out which database is behind a data layer (the adapter for an ORM), and remembers that. */
import type { DataLayerTraits } from '../../contracts/data-layer.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { VERSION_QUERY, databaseOfVersion, type DatabaseUser } from '../../sql/database-detection.js';
import { hasCode } from '../../sql/database-errors.js';
import { MYSQL, NOT_PREPARABLE } from '../../sql/mysql/mysql.js';
import { rowsOf } from '../../sql/response-rows.js';
import type { SqlDatabase } from '../../sql/sql-database.js';
import type { SqlFamily } from '../../sql/sql-text-analysis.js';
import { ASK_ISOLATION } from '../guards/isolation-levels.js';

type Send = (sql: string) => Promise<unknown>;

/** What the library knows about the database of one data source. */
export class LayerDatabase {
  private supported: SqlDatabase | undefined;
  private reportedFamily: SqlFamily | undefined;
  private isolationRows: unknown;

  constructor(private readonly traits: () => DataLayerTraits | undefined) {}

  /** The kind of database. Until the server has been asked, the layer's traits decide. */
  get family(): SqlFamily {
    return this.reportedFamily ?? (this.traits()?.isMysql === true ? 'mysql' : 'postgres');
  }

  /** The SQL for this database. Undefined until {@link detect} has succeeded. */
  get sql(): SqlDatabase | undefined {
    return this.supported;
  }

  /**
   * The response that names the default isolation level. It tells whether a transaction reads from a REPEATABLE
   * READ snapshot, which may be older than a lock. Undefined until {@link readIsolation} has succeeded.
   */
  get isolation(): unknown {
    return this.isolationRows;
  }

  /**
   * Asks the server for its version, and checks that `transaction: true` can work with it.
   *
   * @throws {LockConfigurationError} the database is not supported, or the client can't send savepoints.
   */
  async detect(send: Send, user: DatabaseUser): Promise<SqlDatabase> {
    const [row] = rowsOf(await send(VERSION_QUERY));
    const sql = databaseOfVersion(String(row?.['version']), user);
    if (sql === MYSQL)
      await send('SAVEPOINT distributed_lock').catch((cause: unknown) => refusePrepared(cause, user));
    this.reportedFamily = sql.family;
    return (this.supported = sql);
  }

  /**
   * Asks the server for its kind and its default isolation level. Unlike {@link detect}, this accepts any
   * server, because a lock without a transaction works beside any database.
   */
  async readIsolation(send: Send): Promise<void> {
    const version = JSON.stringify(rowsOf(await send(VERSION_QUERY)));
    const family = /PostgreSQL|CockroachDB/.test(version) ? 'postgres' : 'mysql';
    this.isolationRows = rowsOf(await send(ASK_ISOLATION[family]));
    this.reportedFamily = family;
  }
}

/** Prisma's code for any raw query that the server has rejected. */
const PRISMA_RAW_QUERY = 'P2010';

const PRISMA_TEXT_PROTOCOL_ADVICE =
  ' With Prisma 7, give it the adapter new PrismaMariaDb(url, { useTextProtocol: true }). With an older Prisma, update to 6.19, and ' +
  'give it new PrismaMariaDb(url) from @prisma/adapter-mariadb. See docs/orms/prisma.md.';

function refusePrepared(cause: unknown, user: DatabaseUser): never {
  if (!hasCode(cause, NOT_PREPARABLE)) throw cause;
  const advice = hasCode(cause, PRISMA_RAW_QUERY) ? PRISMA_TEXT_PROTOCOL_ADVICE : '';
  throw new LockConfigurationError(
    `${user} needs savepoints, which MySQL can't run as prepared statements. Let the client send text.${advice}`,
    { cause },
  );
}
