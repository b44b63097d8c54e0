import type { Readable } from 'node:stream';
import { types } from 'node:util';
import type { SqlFamily } from '../../sql/statements.js';
import type { Transaction } from '../../transactions/transaction.js';

/** What is used of TypeORM's classes. The package may not be installed, so its types can't be imported. */
export interface Source {
  readonly options: { readonly type: string; readonly isolationLevel?: string };
  readonly driver: { createQueryRunner(mode: 'master'): Runner };
  readonly manager: Manager;
  readonly entityMetadatas: readonly Entity[];
  readonly queryResultCache?: ResultCache;
  createQueryRunner: (mode?: 'master' | 'slave') => Runner;
  createEntityManager(runner?: Runner): Manager;
  createQueryBuilder(): Record<'insert' | 'update' | 'delete' | 'softDelete', () => object>;
  query: (sql: string, parameters?: unknown, runner?: Runner) => Promise<unknown>;
}

interface Entity {
  readonly tableName: string;
  readonly foreignKeys: readonly { readonly referencedEntityMetadata: Entity }[];
}

export interface ResultCache {
  getFromCache: (...request: unknown[]) => Promise<unknown>;
  storeInCache: (...request: unknown[]) => Promise<void>;
}

/** The data source is the `connection` in TypeORM 0.3, and the `dataSource` since. */
interface OfSource {
  readonly dataSource?: Source;
  readonly connection: Source;
}

/** The methods of a manager that write in several steps. */
export const PERSISTING = ['save', 'remove', 'softRemove', 'recover'] as const;

type Persisting = Record<
  (typeof PERSISTING)[number],
  (this: Manager, ...request: unknown[]) => Promise<unknown>
>;

export interface Manager extends OfSource, Persisting {
  readonly queryRunner?: Runner;
  transaction: (this: Manager, ...request: unknown[]) => Promise<unknown>;
}

export type SubscriberEvent = `${'Before' | 'After'}Transaction${'Start' | 'Commit' | 'Rollback'}`;

export interface Runner extends OfSource {
  readonly manager: Manager;
  readonly broadcaster: { broadcast(event: SubscriberEvent): Promise<void> };
  readonly isTransactionActive: boolean;
  /** Protected in TypeORM: 1 in a transaction, and 1 more in each of its own savepoints. */
  transactionDepth: number;
  /** Ours: the transaction with locks whose connection it uses. */
  readonly joined?: Transaction;
  data: object;
  connect(): Promise<unknown>;
  query: (this: Runner, sql: string, ...more: unknown[]) => Promise<unknown>;
  stream: (this: Runner, sql: string, ...more: unknown[]) => Promise<Readable>;
  startTransaction: (this: Runner, isolation?: string) => Promise<void>;
  release: (this: Runner) => Promise<void>;
}

export function sourceOf(part: OfSource): Source {
  return part.dataSource ?? part.connection;
}

/** By the mark that TypeORM gives its objects. It is read without getters and proxies, which other providers may have. */
export function isDataSource(instance: unknown): instance is Source {
  return markOf(instance) === Symbol.for('DataSource');
}

/** Whether an object has the methods of a data source. Only its class is read, which has no getters of these names. */
export function looksLikeDataSource(instance: unknown): boolean {
  if (typeof instance !== 'object' || instance === null || types.isProxy(instance)) return false;
  const prototype = Object(Object.getPrototypeOf(instance)) as object;
  const methods = ['createQueryRunner', 'createEntityManager', 'getMetadata'];
  // Nest has an empty object in place of a provider that is made per request.
  return methods.every((name) => name in prototype) && Object.hasOwn(instance, 'driver');
}

export function isManager(instance: unknown): instance is Manager {
  return markOf(instance) === Symbol.for('EntityManager');
}

function markOf(instance: unknown): unknown {
  if (typeof instance !== 'object' || instance === null || types.isProxy(instance)) return undefined;
  return Object.getOwnPropertyDescriptor(instance, '@instanceof')?.value;
}

/** Undefined for databases whose SQL the library doesn't know. */
export function familyOf({ options: { type } }: Source): SqlFamily | undefined {
  if (type === 'mariadb' || type === 'mysql') return 'mysql';
  return type === 'postgres' ? type : undefined;
}
