import { AsyncLocalStorage } from 'node:async_hooks';
import {
  IsolationLevel,
  RequestContext,
  TransactionContext,
  TransactionEventBroadcaster,
  type CacheAdapter,
  type EntityManager,
} from '@mikro-orm/core';
import type {
  BeginOptions,
  DataLayer,
  DataLayerTraits,
  QueryGate,
  TransactionObserver,
} from '../../contracts/data-layer.js';
import { isInsideLock } from '../../transactions/transaction.js';
import type { Knex } from '../clients/knex.js';
import type { Kysely } from '../clients/kysely.js';
import { endAfter } from '../clients/open-savepoint.js';
import { CallEntities } from './call-entities.js';
import { EntityCopies } from './entity-copies.js';
import { handOver, staleCollections } from './hand-over.js';
import { TransactionEvents } from './mikro-orm-context.js';
import { routeKnexTx, type KnexTx } from './route-knex.js';
import { routeKyselyTx, type KyselyTx } from './route-kysely.js';

/** The connection of an SQL driver has Knex in MikroORM 6, and Kysely in 7. */
type SqlConnection = { getKnex(): Knex } | { getClient(): Kysely };

/** A handle is MikroORM's transaction context. The layer adds subscribers, and wraps the handles of transactions and the result cache. */
export class MikroOrmLayer implements DataLayer {
  readonly traits: DataLayerTraits;
  private readonly copies = new EntityCopies();
  /** The transactional call around the running code. */
  private readonly calls = new AsyncLocalStorage<CallEntities | undefined>();
  private events: TransactionEvents | undefined;
  /** The calls that have not entered their transaction yet, by their entity manager. */
  private readonly starting = new WeakMap<object, CallEntities>();
  /** The entity managers on which the library is beginning a transaction. */
  private readonly beginning = new WeakSet<object>();

  /** @param em - the global one, which finds that of the running code */
  constructor(
    private readonly em: EntityManager,
    isMysql: boolean,
  ) {
    this.traits = {
      isMysql,
      poolSize: em.config.get('pool')?.max ?? DEFAULT_POOL_SIZE,
      refusesAfterEnd: true,
    };
  }

  async aroundCall<T>(call: () => Promise<T>): Promise<T> {
    const caller = this.em.getContext(false);
    const around = this.current([]);
    // The call must see what its caller has changed in the same transaction.
    if (around !== undefined && !hasEnded(around)) await caller.flush();
    const entities = new CallEntities(caller, this.copies, this.calls);
    if (around !== undefined) entities.em.setTransactionContext(around);
    this.starting.set(entities.em, entities);
    const result = await this.calls
      .run(entities, () => runWith(entities.em, call))
      .finally(() => (entities.isRunning = false));
    // Inside a transaction, the caller may count them under its own lock.
    const reload = around === undefined || hasEnded(around) ? undefined : staleCollections(entities, caller);
    handOver(entities, caller, typeof result === 'object' ? this.copies : undefined);
    await reload?.();
    return result;
  }

  async transaction<T>(work: (tx: object) => Promise<T>, { isReadCommitted }: BeginOptions): Promise<T> {
    const context = this.em.getContext(false);
    const em = this.starting.has(context) ? context : context.fork({ disableTransactions: false });
    this.beginning.add(em);
    await em
      .begin(isReadCommitted ? { isolationLevel: IsolationLevel.READ_COMMITTED } : {})
      .finally(() => this.beginning.delete(em));
    const tx = em.getTransactionContext<object>() as object;
    const [connection, events] = [em.getConnection('write'), new TransactionEventBroadcaster(em)];
    // Not `em.rollback()`: without its handle, the entity manager would store late work by itself.
    const undo = (): Promise<void> => connection.rollback(tx, events).catch(() => undefined);
    const keep = (): Promise<void> =>
      connection.commit(tx, events).catch((error: unknown) => undo().then(() => Promise.reject(error)));
    const result = await endAfter(() => work(tx), { keep, undo });
    em.resetTransactionContext();
    return result;
  }

  query(sql: string, tx?: object): Promise<unknown> {
    return this.em.getConnection('write').execute(sql, [], 'all', tx);
  }

  async enter<T>(tx: object, method: () => Promise<T>): Promise<T> {
    const em = this.em.getContext(false);
    const entities = this.starting.get(em);
    this.starting.delete(em);
    em.setTransactionContext(tx);
    const result = await method();
    await em.flush();
    await entities?.check();
    return result;
  }

  leave<T>(work: () => T): T {
    const tx = this.current([]);
    // After the end, the work may go on with the entities of the transaction.
    return this.calls.run(undefined, () =>
      tx === undefined ? work() : runWith(this.em.fork({ clear: !hasEnded(tx) }), work),
    );
  }

  current(args: readonly unknown[]): object | undefined {
    return this.events?.current(args);
  }

  route(tx: object, gate: QueryGate<object>): object {
    const connection = this.em.getConnection('write');
    const afresh = (): Promise<unknown> =>
      connection.begin({ eventBroadcaster: new TransactionEventBroadcaster(this.em.fork()) });
    const client = connection as unknown as SqlConnection;
    if ('getKnex' in client) routeKnexTx(tx as KnexTx, client.getKnex(), gate as QueryGate<Knex>, afresh);
    else routeKyselyTx(tx as KyselyTx, client.getClient(), gate as QueryGate<KyselyTx>, afresh);
    return tx;
  }

  watch(observer: TransactionObserver<object>): void {
    this.em.getEventManager().registerSubscriber(this.copies);
    bypassCache(this.em.config.getResultCacheAdapter());
    // The events don't name the isolation level, so it may be one with a snapshot.
    const isolation = this.traits.isMysql === true ? 'repeatable read' : undefined;
    this.events = new TransactionEvents(this.em, {
      beforeBegin: (em) => this.beginning.has(em) || observer.beforeBegin(),
      begun: (tx, em) => this.beginning.has(em) || observer.begun(tx, isolation),
    });
  }
}

/**
 * Runs work with an entity manager. It also goes into a request context, because in MikroORM 6 the transaction context of one ORM hides
 * that of every other.
 */
function runWith<T>(em: EntityManager, work: () => T): T {
  const hidden = TransactionContext.currentTransactionContext()?.em;
  const managers = [
    ...(RequestContext.currentRequestContext()?.map.values() ?? []),
    ...(hidden ? [hidden] : []),
    em,
  ];
  return RequestContext.create([], () => {
    for (const each of managers) RequestContext.currentRequestContext()?.map.set(each.name, each);
    return TransactionContext.create(em, work);
  });
}

/** A cached result may lack what the last holder has written, and a new one may be rolled back. MikroORM has no hook for that. */
function bypassCache(cache: CacheAdapter): void {
  const [get, set] = [cache.get.bind(cache), cache.set.bind(cache)];
  cache.get = (...args) => (isInsideLock() ? undefined : get(...args));
  cache.set = (...args) => (isInsideLock() ? undefined : set(...args));
}

function hasEnded(tx: object): boolean {
  const { isCompleted, isCommitted, isRolledBack } = tx as {
    isCompleted?: () => boolean;
    isCommitted?: boolean;
    isRolledBack?: boolean;
  };
  return isCompleted?.() ?? (isCommitted === true || isRolledBack === true);
}

const DEFAULT_POOL_SIZE = 10;
