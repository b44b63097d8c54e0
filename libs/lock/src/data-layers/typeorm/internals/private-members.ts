/**
 * All that the library uses of TypeORM 0.3 and 1 beyond its documented API. The package may not be installed, so this file also
 * has the types of the public members that the patches need. Read the table, and look up the rest as you need it.
 *
 * | private member                                                  | used to                                                   |
 * | --------------------------------------------------------------- | --------------------------------------------------------- |
 * | `@instanceof` of data sources and managers                      | find them among the providers                             |
 * | the classes of managers, query runners and query builders       | patch them (`patches.ts`), and extend the query runner    |
 * | the global `typeormMetadataArgsStorage`, and the path of `index.js` | find TypeORM without loading it (`loaded-typeorm.ts`) |
 * | the `dataSource` or `connection` of a driver                    | find the data source behind a proxy                       |
 * | `transactionDepth` of a query runner                            | keep TypeORM's names and depths of savepoints             |
 * | `master`, `slaves`, `pool`, `mysql`, `createConnectionOptions` of drivers | open one connection beside the pool, and listen to pools |
 * | `ending`, `_clients`, `_closed`, `_allConnections` of pools, and their log-in state | end log-ins that keep a pool from closing |
 * | `broadcaster` of a query runner                                 | tell subscribers of the transactions that locks begin     |
 * | the constructor of a query runner, and that it calls `connect()` at once in `query()` | make joined runners                 |
 * | the read-only `queryRunner` of a manager                        | give one `save()` a joined runner, on a copy of the manager |
 * | that `transaction()` calls `startTransaction()` at once | tell it from a transaction that is begun by hand |
 * | `databaseConnection` of a query runner                          | tell that it is connected, watch that connection, and end it |
 * | `addCommand` of a connection of `mysql2`                        | see statements that are sent past TypeORM (`drivers/mysql2-statements.ts`) |
 * | the `queryRunner` of repositories and query builders | find those that the manager of a savepoint returns |
 * | `_pendingQueue` and `_connectionQueue` of pools, `poolCluster._nodes` | keep a call's place in the pool's queue (`pool/queue-position.ts`) |
 * | `options.max`, `config.connectionLimit` and `_freeConnections` of pools | read the pool's size and use (`pools.ts`) |
 * | `readyForQuery` and `_command` of a pool's connections | tell a slow pool from a stuck one (`pools.ts`) |
 * | `databaseConnectionPromise` and `mode` of a query runner | tell that it waits for the primary's pool |
 * | `releasePostgresConnection` of a query runner | free the pool of a connection whose wrapped `release()` has thrown |
 * | the texts with which a query runner begins and ends a transaction | replace them with the lock's (`session/call-runner.ts`) |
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
import type { SqlFamily } from '../../../sql/statements.js';

/** A `DataSource`. */
export interface Source {
  readonly options: { readonly type: string; readonly isolationLevel?: string };
  readonly driver: OfSource & { readonly database?: string; createQueryRunner(mode: 'master'): Runner };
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

/** A query builder that selects. */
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
    readonly commonTableExpressions: readonly unknown[];
    readonly joinAttributes: readonly Mapping[];
    readonly relationIdAttributes: readonly Mapping[];
    /** Only in TypeORM 0.3. */
    readonly relationCountAttributes?: readonly Mapping[];
  };
}

/** A join, or the ids or count of a relation. The query may put its result into a property, such as `post.likes`. */
export interface Mapping {
  readonly mapToProperty?: string;
}

/** The data source is the `connection` in TypeORM 0.3, and the `dataSource` since. */
interface OfSource {
  readonly dataSource?: Source;
  readonly connection: Source;
}

export type ManagerMethod = (this: Manager, ...request: unknown[]) => Promise<unknown>;

/** An `EntityManager`. */
export interface Manager extends OfSource {
  readonly queryRunner?: Runner;
}

export type SubscriberEvent = `${'Before' | 'After'}Transaction${'Start' | 'Commit' | 'Rollback'}`;

/** A `QueryRunner`. */
export interface Runner extends OfSource {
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

export function sourceOf(part: OfSource): Source {
  return part.dataSource ?? part.connection;
}

/** Undefined for databases whose SQL the library doesn't know. */
export function familyOf({ options: { type } }: Source): SqlFamily | undefined {
  if (type === 'mariadb' || type === 'mysql') return 'mysql';
  return type === 'postgres' ? type : undefined;
}

/** TypeORM passes a query object of `pg` or `mysql2` on in place of SQL. One without a text counts as a write to unknown tables. */
export function textOfQuery(query: unknown): string {
  if (typeof query === 'string') return query;
  const { text, sql } = Object(query) as { readonly text?: unknown; readonly sql?: unknown };
  return [text, sql].find((each) => typeof each === 'string') ?? '';
}

/** The parameters of a query. A query object of the driver may have its own. */
export function parametersOfQuery(query: unknown, given: unknown): unknown {
  return given ?? (query as { readonly values?: unknown } | undefined)?.values;
}

/** The same query with another text. Only those of `mysql2` are rewritten. */
export function withQueryText(query: string, text: string): string {
  if (typeof query === 'string') return text;
  return text === textOfQuery(query) ? query : Object.assign({}, query, { sql: text });
}

/** Rejects with TypeORM's own error if it doesn't know an isolation level. A runner without a connection begins the transaction. */
export function checkIsolationName({ driver }: Source, isolation: string): Promise<void> {
  const nothing = (): Promise<void> => Promise.resolve();
  const stubs = { isTransactionActive: true, query: nothing, broadcaster: { broadcast: nothing } };
  return Object.assign(driver.createQueryRunner('master'), stubs).startTransaction(isolation);
}

export const MARK = '@instanceof';

/** By the mark that TypeORM gives its objects. It is read without getters and proxies, which other providers may have. */
export function isDataSource(instance: unknown): instance is Source {
  return markOf(instance) === Symbol.for('DataSource');
}

export function isManager(instance: unknown): instance is Manager {
  return markOf(instance) === Symbol.for('EntityManager');
}

function markOf(instance: unknown): unknown {
  if (typeof instance !== 'object' || instance === null || types.isProxy(instance)) return undefined;
  return Object.getOwnPropertyDescriptor(instance, MARK)?.value;
}

/** Whether an object has the methods of a data source, with or without its mark. */
export function looksLikeDataSource(instance: unknown): boolean {
  if (types.isProxy(instance)) return false;
  // Nest has an empty object in place of a provider that is made per request.
  return (
    hasMethods(instance, 'createQueryRunner', 'createEntityManager', 'getMetadata') &&
    Object.hasOwn(instance, 'driver')
  );
}

/** TypeORM doesn't export the classes of its query runners, so each prototype is found by an object. */
export function prototypeOf<Part extends object>(part: Part): Part {
  return Object.getPrototypeOf(part) as Part;
}

/** The farthest prototype of an object that has a method. */
function baseWith<Part extends object>(method: string, part: Part): Part {
  return method in prototypeOf(part) ? baseWith(method, prototypeOf(part)) : part;
}

/** The prototype of TypeORM's own query runners for this database, also if the driver makes those of a subclass. */
export function runnersOf({ driver }: Source): Runner {
  return baseWith('startTransaction', driver.createQueryRunner('master'));
}

/** Whether a prototype still has the method that its class declares. The text of a class contains those of its methods. */
export function isDeclared(prototype: object, name: string): boolean {
  const textOf = (code: unknown): string => Function.prototype.toString.call(code);
  return textOf(prototype.constructor).includes(textOf(Reflect.get(prototype, name)));
}

/** The prototypes of `DataSource` and `EntityManager` in one copy of TypeORM. */
export type Prototypes = readonly [sources: Source, managers: Manager];

export function prototypesOf(source: Source): Prototypes {
  return [baseWith('transaction', source), baseWith('transaction', source.createEntityManager())];
}

interface WithDepth {
  transactionDepth: number;
}

/** 1 in a transaction, and 1 more in each savepoint that TypeORM counts. */
export function depthOf(runner: Runner): number {
  return (runner as Runner & WithDepth).transactionDepth;
}

export function setDepth(runner: Runner, depth: number): void {
  (runner as Runner & WithDepth).transactionDepth = depth;
}

/** TypeORM's own runner behind a proxy or facade, or else the runner itself. */
export function runnerBehind(runner: Runner): Runner {
  return (runner.broadcaster as { readonly queryRunner?: Runner } | undefined)?.queryRunner ?? runner;
}

/** Whether `connect()` was awaited. */
export function isConnected(runner: Runner): boolean {
  return connectionOf(runner) !== undefined;
}

/** The driver's connection. Unlike `connect()`, it passes no wrapper of the application. */
export function connectionOf(runner: Runner): object | undefined {
  return Reflect.get(runner, 'databaseConnection') as object | undefined;
}

/** Ends the connection of a runner that is not released. The pool of `mysql2` then forgets it by itself. */
export async function releasePastWrappers(
  runner: Runner,
  end: (client: unknown) => Promise<void>,
): Promise<void> {
  if (runner.isReleased || !isConnected(runner)) return;
  await end(connectionOf(runner));
  await (runner as { releasePostgresConnection?(): Promise<void> }).releasePostgresConnection?.();
}

export function missingOfRunners({ driver }: Source): readonly string[] {
  return missingMembers(driver.createQueryRunner('master'), ['transactionDepth', 'broadcaster.broadcast']);
}

/** The methods of a driver's query runner that a subclass overrides. */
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

/** The class of the driver's query runners. Its depth can only be read: it comes from the subclass's `depth`. */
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

/** The driver of PostgreSQL has `master` and `slaves`. That of MySQL and MariaDB has `pool`, `mysql` and `createConnectionOptions`. */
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

/** A new connection with the settings of the pool. It is not connected yet. */
export function newClientOf(source: Source): DriverClient {
  const driver = internalsOf(source);
  const { master, options } = driver;
  if (master !== undefined) return new master.Client(master.options);
  return driver.mysql.createConnection(
    driver.createConnectionOptions(options, options.replication?.master ?? options),
  );
}

/** What {@link newClientOf} lacks. Call it when the data source is initialised. */
export function missingOfDriver(source: Source): readonly string[] {
  const members =
    familyOf(source) === 'postgres'
      ? ['master.Client', 'master.options']
      : ['mysql.createConnection', 'createConnectionOptions'];
  return missingMembers(source.driver, members);
}

/** The pools of `pg`. Empty for other databases. */
export function pgPoolsOf(source: Source): readonly EventEmitter[] {
  const { master, slaves = [] } = internalsOf(source);
  return master === undefined ? slaves : [master, ...slaves];
}

/** Undefined unless the primary's pool is closing. Then the sockets of its connections that have not logged in yet. */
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

/** Tells the listener of each new connection to the primary. MySQL with `replication` has no such pool, and tells nothing. */
export function listenToLogins(source: Source, listener: (connection: object) => void): void {
  const { master, pool } = internalsOf(source);
  const [emitter, event] = master === undefined ? [pool, 'connection'] : [master, 'connect'];
  if (emitter?.listeners(event).includes(listener) === false) emitter.on(event, listener);
}

/** Makes a SELECT builder take these rows in place of asking the database. */
export function withRawRows<Builder extends object>(builder: Builder, rows: readonly object[]): Builder {
  return Object.assign(builder, { loadRawResults: () => Promise.resolve(rows) });
}

/** What {@link withRawRows} lacks. */
export function missingOfBuilder(builder: object): readonly string[] {
  return missingMembers(builder, ['loadRawResults']);
}
