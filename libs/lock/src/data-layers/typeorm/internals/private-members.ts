/**
 * Has everything that the library uses of TypeORM 0.3 and 1 beyond the documented API. TypeORM may not be installed, so this file also
 * declares the types of the public members that the patches need. Read the table, and look up the rest as you need it.
 *
 * | private member                                                  | used to                                                   |
 * | --------------------------------------------------------------- | --------------------------------------------------------- |
 * | `@instanceof` of data sources and managers                      | find them among the providers                             |
 * | the classes of managers, query runners and query builders       | patch them (`patches.ts`), and extend the query runner    |
 * | the global `typeormMetadataArgsStorage`, and the path of `index.js` | find TypeORM without loading it (`typeorm-finder.ts`) |
 * | the `dataSource` or `connection` of a driver                    | find the data source behind a proxy                       |
 * | `transactionDepth` of a query runner                            | keep TypeORM's names and depths of savepoints             |
 * | `master`, `slaves`, `pool`, `mysql`, `createConnectionOptions` of drivers | open one connection beside the pool, and listen to pools |
 * | `ending`, `_clients`, `_closed`, `_allConnections` of pools, and their login state | end logins that keep a pool from closing |
 * | `broadcaster` of a query runner                                 | tell subscribers of the transactions that locks begin     |
 * | the constructor of a query runner, and that it calls `connect()` at once in `query()` | make joined runners                 |
 * | the read-only `queryRunner` of a manager                        | give one `save()` a joined runner, on a copy of the manager |
 * | that `transaction()` calls `startTransaction()` at once | tell its transaction from a manual transaction |
 * | `databaseConnection` of a query runner                          | tell that it is connected, watch that connection, and end it |
 * | `addCommand` of a connection of `mysql2`                        | see statements that are sent past TypeORM (`drivers/mysql2-statement-listener.ts`) |
 * | the `queryRunner` of repositories and query builders | find those that the manager of a savepoint returns |
 * | `_pendingQueue` and `_connectionQueue` of pools, `poolCluster._nodes` | keep a call's place in the pool's queue (`pool/queue-position.ts`) |
 * | `options.max`, `config.connectionLimit` and `_freeConnections` of pools | read the pool's size and use (`pool-inspection.ts`) |
 * | `readyForQuery` and `_command` of a pool's connections | tell a slow pool from a stuck one (`pool-inspection.ts`) |
 * | `databaseConnectionPromise` and `mode` of a query runner | tell that it waits for the primary's pool |
 * | `releasePostgresConnection` of a query runner | free the pool of a connection whose wrapped `release()` has thrown |
 * | the texts with which a query runner begins and ends a transaction | replace them with the lock's (`session/call-query-runner.ts`) |
 * | the `queryRunner` of a broadcaster | find the runner behind a proxy |
 * | the `broadcast…Event` methods of a broadcaster | tell that an entity hook runs, and see what `save()` is about to write |
 * | `obtainQueryRunner` of a SELECT builder | let it lock rows in a call's transaction |
 * | `executeEntitiesAndRawResults` and `expressionMap` of a SELECT builder | see which entities have all columns of their row (`stale-saves/`) |
 * | `loadRawResults` of a query builder                             | make an entity of the row that a lock has read            |
 */
import type { EventEmitter } from 'node:events';
import type { Readable } from 'node:stream';
import { types } from 'node:util';
import { hasMethods, missingMembers } from '../../../utils/private-members.js';
import type { SqlFamily } from '../../../sql/sql-text-analysis.js';

/** The members of TypeORM's `DataSource` that the library uses. */
export interface Source {
  readonly options: { readonly type: string; readonly isolationLevel?: string };
  readonly driver: HasDataSource & { readonly database?: string; createQueryRunner(mode: 'master'): Runner };
  readonly manager: Manager;
  readonly entityMetadatas: readonly Entity[];
  readonly subscribers: readonly Readonly<Record<string, unknown>>[];
  readonly queryResultCache?: object;
  createQueryRunner: (mode?: 'master' | 'slave') => Runner;
  createEntityManager(runner?: Runner): Manager;
  createQueryBuilder(): SelectBuilder & Record<'insert' | 'update' | 'delete' | 'softDelete', () => object>;
  query: (sql: string, parameters?: unknown, runner?: Runner) => Promise<unknown>;
}

interface Entity {
  readonly tableName: string;
  readonly foreignKeys: readonly { readonly referencedEntityMetadata: Entity }[];
}

/** TypeORM's `EntityMetadata`. */
export interface EntityMetadata {
  readonly name: string;
  readonly tablePath: string;
  readonly columns: readonly Column[];
  readonly primaryColumns: readonly Column[];
}

/** TypeORM's `ColumnMetadata`. */
export interface Column {
  readonly databaseName: string;
  /** The name of a database type, or a class such as `Date`. */
  readonly type: unknown;
  readonly propertyName: string;
  readonly propertyPath: string;
  readonly embeddedMetadata?: { readonly parentPropertyNames: readonly string[] };
  readonly relationMetadata?: object;
  readonly transformer?: object;
  readonly onUpdate?: string;
  readonly asExpression?: string;
  readonly isSelect: boolean;
  readonly isUpdate: boolean;
  readonly isUpdateDate: boolean;
  readonly isVersion: boolean;
  readonly isVirtual: boolean;
  readonly isVirtualProperty?: boolean;
}

/** The members of TypeORM's `SelectQueryBuilder` that the library uses. */
export interface SelectBuilder {
  readonly queryRunner?: Runner;
  readonly expressionMap: {
    readonly mainAlias?: {
      readonly name: string;
      readonly subQuery?: string;
      readonly hasMetadata: boolean;
      readonly metadata: EntityMetadata;
    };
    readonly selects: readonly { readonly selection: string; readonly aliasName?: string }[];
    /** Since TypeORM 0.3.3. */
    readonly commonTableExpressions?: readonly unknown[];
    readonly joinAttributes: readonly Mapping[];
    readonly relationIdAttributes: readonly Mapping[];
    /** Only in TypeORM 0.3. */
    readonly relationCountAttributes?: readonly Mapping[];
  };
}

/** A join of a SELECT builder, or its request for a relation's ids or count. `mapToProperty`, such as `post.likes`, gets the result. */
export interface Mapping {
  readonly mapToProperty?: string;
}

/** A TypeORM object that refers to its data source. That property is called `connection` in TypeORM 0.3, and `dataSource` since. */
interface HasDataSource {
  readonly dataSource?: Source;
  readonly connection: Source;
}

export type ManagerMethod = (this: Manager, ...request: unknown[]) => Promise<unknown>;

/** The members of TypeORM's `EntityManager` that the library uses. */
export interface Manager extends HasDataSource {
  readonly queryRunner?: Runner;
}

export type SubscriberEvent = `${'Before' | 'After'}Transaction${'Start' | 'Commit' | 'Rollback'}`;

/** The members of TypeORM's `QueryRunner` that the library uses. */
export interface Runner extends HasDataSource {
  readonly manager: Manager;
  broadcaster: { broadcast(event: SubscriberEvent): Promise<void> };
  readonly isTransactionActive: boolean;
  readonly isReleased: boolean;
  data: object;
  connect(): Promise<unknown>;
  query: (this: Runner, sql: string, ...more: unknown[]) => Promise<unknown>;
  stream: (this: Runner, sql: string, ...more: unknown[]) => Promise<Readable>;
  startTransaction: (this: Runner, isolation?: string) => Promise<void>;
  commitTransaction(): Promise<void>;
  rollbackTransaction(): Promise<void>;
  release: (this: Runner) => Promise<void>;
}

export function sourceOf(part: HasDataSource): Source {
  return part.dataSource ?? part.connection;
}

/** The SQL family of a data source. Undefined for databases other than PostgreSQL, MySQL and MariaDB. */
export function familyOf({ options: { type } }: Source): SqlFamily | undefined {
  if (type === 'mariadb' || type === 'mysql') return 'mysql';
  return type === 'postgres' ? type : undefined;
}

/**
 * Returns the SQL of a query. An application may pass `query()` a query object of `pg` or `mysql2` instead of a string. If that object
 * contains no SQL, this returns `''`. The library then assumes that the query may write to any table.
 */
export function textOfQuery(query: unknown): string {
  if (typeof query === 'string') return query;
  const { text, sql } = Object(query) as { readonly text?: unknown; readonly sql?: unknown };
  return [text, sql].find((each) => typeof each === 'string') ?? '';
}

/** The parameters of a query: the `given` argument of `query()`, or else the `values` of the driver's query object. */
export function parametersOfQuery(query: unknown, given: unknown): unknown {
  return given ?? (query as { readonly values?: unknown } | undefined)?.values;
}

/** Replaces the SQL of a query, which may be a query object. The object gets `sql`, because only queries of `mysql2` are rewritten. */
export function withQueryText(query: string, text: string): string {
  if (typeof query === 'string') return text;
  return text === textOfQuery(query) ? query : Object.assign({}, query, { sql: text });
}

/**
 * Rejects with TypeORM's own error if TypeORM doesn't know an isolation level. To get that error, this calls `startTransaction()` on a
 * stubbed runner, which sends nothing.
 */
export function checkIsolationName({ driver }: Source, isolation: string): Promise<void> {
  const nothing = (): Promise<void> => Promise.resolve();
  const stubs = { isTransactionActive: true, query: nothing, broadcaster: { broadcast: nothing } };
  return Object.assign(driver.createQueryRunner('master'), stubs).startTransaction(isolation);
}

/** The property by which TypeORM marks the type of its objects. */
export const MARK = '@instanceof';

/** Recognises a `DataSource` by TypeORM's type marker. This runs no getter and no proxy trap, which other providers may have. */
export function isDataSource(instance: unknown): instance is Source {
  return typeMarkerOf(instance) === Symbol.for('DataSource');
}

export function isManager(instance: unknown): instance is Manager {
  return typeMarkerOf(instance) === Symbol.for('EntityManager');
}

function typeMarkerOf(instance: unknown): unknown {
  if (typeof instance !== 'object' || instance === null || types.isProxy(instance)) return undefined;
  return Object.getOwnPropertyDescriptor(instance, MARK)?.value;
}

/** Whether an object has the methods of a data source, whether or not it has TypeORM's type marker. */
export function looksLikeDataSource(instance: unknown): boolean {
  if (types.isProxy(instance)) return false;
  // For a request-scoped provider, Nest keeps an empty object that has the class's methods. Only a real data source has a `driver`.
  return (
    hasMethods(instance, 'createQueryRunner', 'createEntityManager', 'getMetadata') &&
    Object.hasOwn(instance, 'driver')
  );
}

/**
 * Returns an object's prototype. TypeORM doesn't export the classes of its query runners, so the patches reach them through an instance.
 */
export function prototypeOf<Part extends object>(part: Part): Part {
  return Object.getPrototypeOf(part) as Part;
}

/** Walks up an object's prototype chain, and returns the last prototype that still has the method. */
function basePrototypeWith<Part extends object>(method: string, part: Part): Part {
  return method in prototypeOf(part) ? basePrototypeWith(method, prototypeOf(part)) : part;
}

/** The prototype of TypeORM's own query runners for this database, also if the driver makes those of a subclass. */
export function runnerPrototypeOf({ driver }: Source): Runner {
  return basePrototypeWith('startTransaction', driver.createQueryRunner('master'));
}

/**
 * Whether a prototype still has the method that its class declares, and not a wrapper. This compares source texts, because the text of a
 * class contains the texts of its own methods.
 */
export function isDeclared(prototype: object, name: string): boolean {
  const textOf = (code: unknown): string => Function.prototype.toString.call(code);
  return textOf(prototype.constructor).includes(textOf(Reflect.get(prototype, name)));
}

/** The prototypes of `DataSource` and `EntityManager` in one copy of TypeORM. */
export type Prototypes = readonly [sources: Source, managers: Manager];

export function prototypesOf(source: Source): Prototypes {
  return [
    basePrototypeWith('transaction', source),
    basePrototypeWith('transaction', source.createEntityManager()),
  ];
}

interface WithDepth {
  transactionDepth: number;
}

/** TypeORM's `transactionDepth` of a runner: 1 in a transaction, and 1 more in each savepoint that TypeORM counts. */
export function depthOf(runner: Runner): number {
  return (runner as Runner & WithDepth).transactionDepth;
}

export function setDepth(runner: Runner, depth: number): void {
  (runner as Runner & WithDepth).transactionDepth = depth;
}

/** If the application has put a proxy or facade around a query runner, this returns TypeORM's own runner behind it. */
export function runnerBehind(runner: Runner): Runner {
  return (runner.broadcaster as { readonly queryRunner?: Runner } | undefined)?.queryRunner ?? runner;
}

/** Whether the runner has got its connection, which means that `connect()` has finished. */
export function isConnected(runner: Runner): boolean {
  return connectionOf(runner) !== undefined;
}

/** Returns the runner's connection of `pg` or `mysql2`. Unlike `connect()`, this runs no wrapper of the application. */
export function connectionOf(runner: Runner): object | undefined {
  return Reflect.get(runner, 'databaseConnection') as object | undefined;
}

/**
 * Ends a runner's connection after the application's wrapper of `release()` has thrown, so that the pool doesn't lose that connection for
 * good. A `pg` pool must then be told of the release. A `mysql2` pool forgets an ended connection by itself.
 */
export async function releaseBypassingWrappers(
  runner: Runner,
  end: (client: unknown) => Promise<void>,
): Promise<void> {
  if (runner.isReleased || !isConnected(runner)) return;
  await end(connectionOf(runner));
  await (runner as { releasePostgresConnection?(): Promise<void> }).releasePostgresConnection?.();
}

/** The private members that this version of TypeORM lacks on its query runners. */
export function missingRunnerMembers({ driver }: Source): readonly string[] {
  return missingMembers(driver.createQueryRunner('master'), ['transactionDepth', 'broadcaster.broadcast']);
}

/**
 * The members of TypeORM's query runner that the library overrides in its joined runners, which share the
 * connection of a lock's transaction.
 */
export interface RunnerMethods<Isolation> {
  isReleased: boolean;
  connect(): Promise<unknown>;
  release(): Promise<void>;
  query(sql: string, ...more: unknown[]): Promise<unknown>;
  stream(sql: string, ...more: unknown[]): Promise<Readable>;
  startTransaction(isolation?: Isolation): Promise<void>;
  commitTransaction(): Promise<void>;
  rollbackTransaction(): Promise<void>;
  [Symbol.asyncDispose](): Promise<void>;
}

type RunnerClass<Isolation> = new (driver: object, mode: 'master') => RunnerMethods<Isolation>;

/**
 * Returns a subclass of TypeORM's query runner for this database. The library extends it for the joined
 * runners.
 *
 * Those runners compute their own nesting depth. So this class makes TypeORM's `transactionDepth` return
 * their `depth`, and ignores TypeORM's assignments to it.
 */
export function runnerClassOf<Isolation>({ driver }: Source): RunnerClass<Isolation> {
  const Runners = driver.createQueryRunner('master').constructor as RunnerClass<Isolation>;
  return class extends Runners {
    get transactionDepth(): unknown {
      return Reflect.get(this, 'depth');
    }

    set transactionDepth(_depth: unknown) {}
  };
}

/** A connection of `pg` or `mysql2`. */
export interface DriverClient extends EventEmitter {
  connect(callback: (error?: Error | null) => void): void;
  end(callback: () => void): void;
}

/**
 * Private members of TypeORM's drivers. The PostgreSQL driver has `master` and `slaves`. The MySQL and MariaDB driver has `pool`, `mysql`
 * and `createConnectionOptions`.
 */
interface DriverInternals {
  readonly master?: EventEmitter & {
    readonly Client: new (options: object) => DriverClient;
    readonly options: object;
  };
  readonly slaves?: readonly EventEmitter[];
  readonly pool?: EventEmitter;
  readonly mysql: { createConnection(options: object): DriverClient };
  readonly options: { readonly replication?: { readonly master: object } };
  createConnectionOptions(options: object, credentials: object): object;
}

function internalsOf({ driver }: Source): DriverInternals {
  return driver as unknown as DriverInternals;
}

/** Creates a connection outside the pool, with the pool's settings. The caller must still connect it. */
export function newClientOf(source: Source): DriverClient {
  const driver = internalsOf(source);
  const { master, options } = driver;
  if (master !== undefined) return new master.Client(master.options);
  return driver.mysql.createConnection(
    driver.createConnectionOptions(options, options.replication?.master ?? options),
  );
}

/** The private members that {@link newClientOf} needs and this version of TypeORM lacks. The data source must be initialised. */
export function missingDriverMembers(source: Source): readonly string[] {
  const members =
    familyOf(source) === 'postgres'
      ? ['master.Client', 'master.options']
      : ['mysql.createConnection', 'createConnectionOptions'];
  return missingMembers(source.driver, members);
}

/** The `pg` pools of the primary and of the replicas. Empty for other databases. */
export function pgPoolsOf(source: Source): readonly EventEmitter[] {
  const { master, slaves = [] } = internalsOf(source);
  return master === undefined ? slaves : [master, ...slaves];
}

/**
 * While the primary's pool is closing, returns the sockets of the pool's connections that have not finished their login. Returns undefined
 * at any other time.
 */
export function loginsOfClosingPool(source: Source): readonly (Readable | undefined)[] | undefined {
  const { master, pool } = internalsOf(source) as {
    master?: { ending?: boolean; _clients?: { _connecting?: boolean; connection?: { stream?: Readable } }[] };
    pool?: {
      _closed?: boolean;
      _allConnections?: { toArray?(): { authorized?: boolean; stream?: Readable }[] };
    };
  };
  if (master?.ending)
    return master._clients?.filter((each) => each._connecting).map((each) => each.connection?.stream);
  const all = pool?._closed ? pool._allConnections?.toArray?.() : undefined;
  return all?.filter((each) => each.authorized === false).map((each) => each.stream);
}

/**
 * Calls the listener for each new connection in the primary's pool. With MySQL and `replication`, the driver has no such pool, so the
 * listener is never called.
 */
export function listenToLogins(source: Source, listener: (connection: object) => void): void {
  const { master, pool } = internalsOf(source);
  const [emitter, event] = master === undefined ? [pool, 'connection'] : [master, 'connect'];
  if (emitter?.listeners(event).includes(listener) === false) emitter.on(event, listener);
}

/** Makes a SELECT builder build its entities from these rows, without querying the database. */
export function withRawRows<Builder extends object>(builder: Builder, rows: readonly object[]): Builder {
  return Object.assign(builder, { loadRawResults: () => Promise.resolve(rows) });
}

/** The private members that {@link withRawRows} needs and this version of TypeORM lacks. */
export function missingBuilderMembers(builder: object): readonly string[] {
  return missingMembers(builder, ['loadRawResults']);
}
