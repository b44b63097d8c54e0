/**
 * Everything that the library changes in TypeORM. TypeORM has no hook around a transaction or a query, so the tables below wrap
 * its methods. Read those first, and then `patchDataSource`, which applies them.
 *
 * - **When**: at startup, `LockModule` patches each data source among the providers, whichever strategy it has, unless it has
 *   `integrations: { typeorm: false }`. `typeormLock()` and `typeormTransactions()` patch their data source at its first use. While an
 *   application with these patches runs, every other data source is patched at its first query or transaction. MongoDB is left alone. A
 *   patch is never removed.
 * - **Where**: on TypeORM's classes, and around the application's wrappers of `dataSource.createQueryRunner` and `dataSource.query`. A data
 *   source gets no new property, and each patch acts on its `this`, so a copy of a data source keeps its own behaviour.
 * - **Data sources that are not patched** share those classes. For them, the patches only warn of a write that misses a lock's transaction,
 *   and keep a lock until a write inside it has ended. The lock is not kept for a raw `query()` of such a data source.
 *
 * **Without any lock**, no query is rewritten, and queries after a transaction's end are left to TypeORM. Only these things change:
 *
 * - The callback of a nested `transaction()` gets a proxy of the manager.
 * - Other queries of the outer transaction wait until the nested transaction ends or is idle.
 * - The outer commit waits 10 seconds for an unfinished nested transaction. It then fails if the nested transaction has written.
 * - If a nested rollback undoes a write of other code, the outer transaction fails.
 * - If a nested transaction outlives the outer one, its later writes are rejected.
 * - On databases other than PostgreSQL, MySQL and MariaDB, each commit waits for one pass of the event loop.
 *
 * A **transactional call** is a call with `transaction: true` or `typeormLock()`. A query **joins** a transaction when it is sent on that
 * transaction's connection, although its code has requested another connection.
 *
 * Other changes are made to single objects, and not to classes:
 *
 * - A connection that a lock uses gets TCP keep-alive and listeners. If a `mysql2` connection has a paused stream, a statement of the lock
 *   resumes that stream, and replaces the connection's `pause` for that time (`drivers/`).
 * - With `typeormLock()` or `typeormTransactions()`, a `mysql2` connection gets its own `addCommand` once the application has begun a
 *   transaction on it, also inside a locked call. That wrapper only listens (`drivers/mysql2-statement-listener.ts`).
 * - Each new connection of a `pg` pool gets a listener for errors, once a lock has used the pool (`pool/connection-checkouts.ts`).
 * - The runner of a transactional call gets its own `query` and `broadcaster` until the call's end. If the application has hooks around
 *   queries, the runner's connection gets its own `query` during the begin and the end (`session/call-query-runner.ts`).
 * - `data` of a call's runner gets a getter at the first `save(entity, { data })` that subscribers see (`runners/runner-data.ts`).
 * - If the application wraps `startTransaction()`, a new runner runs that wrapper for each transaction inside a call. Meanwhile that runner
 *   has its own `connect`, and the patches divert its begin and its queries (`runners/start-hook-stand-in.ts`).
 * - If a transaction of `typeorm-transactional` has become a savepoint, its commit hooks are removed, and `afterCommit()` runs them instead
 *   (`runners/manager-contexts.ts`).
 * - Under `replaceLocks`, the runner of a test's own transaction is wrapped while calls run (`testing/test-doubles/query-runner-interceptor.ts`).
 * - While an entity's row is locked through the application's hooks, the connection's `query` turns off the driver's timeout
 *   (`rows/deferred-row-lock.ts`).
 * - A call that has waited in the process moves its request forward in the pool's queue (`pool/queue-position.ts`).
 * - The query runner and manager of a transaction get a private field (`transactions/handle-registry.ts`).
 * - If a transactional call inside an application's transaction commits a runner, and there are subscribers, `broadcast` of the
 *   application's runner is wrapped until that transaction ends (`joining/application-link.ts`).
 * - A COMMIT on PostgreSQL adds a listener for its response to the connection, if a lock, savepoint or `afterCommit` depends on that COMMIT
 *   (`drivers/pg.ts`).
 * - `read` of a stream in a transaction with locks is wrapped, to notice a reader that has stopped (`session/lock-session.ts`).
 * - An error of a subscriber after the commit gets a note in its message (`session/lock-link.ts`).
 * - If TypeORM is unused at startup, its global gets a setter until TypeORM's first use (`typeorm-finder.ts`).
 * - `AsyncLocalStorage.prototype.getStore` is wrapped for one synchronous call, to find the storage of `typeorm-transactional`
 *   (`runners/manager-contexts.ts`).
 *
 * `private-members.ts` lists what is used beyond TypeORM's documented API. `cls/patches.ts` is the same kind of list for
 * `@nestjs-cls/transactional`.
 *
 * `docs/reference/integrations.md` lists what `LockModule` changes in Nest itself. Those wrappers and hooks are in
 * `nest/setup/locked-method-setup.ts`, `nest/integrations/event-consumer-patches.ts`, `nest/module/lifecycle-order.ts` and
 * `schedules/cron/nest-schedule-adapter.ts`.
 *
 * TypeORM's classes stay patched until the process exits.
 */
import { isFirstPatch, wrapMethod } from '../../../utils/wrap-method.js';
import { missingPatchesError } from '../../../contracts/integrations.js';
import { processGlobal } from '../../../utils/process-global.js';
import { ownerOf, unbound } from '../../../utils/provider-proxies.js';
import { isInsideLock } from '../../../transactions/state/transaction.js';
import { isJoined, recordOf, type DataSourceRecord } from '../internals/data-source-record.js';
import { plainMethods, WATCHED_METHODS } from '../internals/hook-detection.js';
import { runSave, runTransaction } from './manager-methods.js';
import { watchIfOutside } from '../joining/outside-locks-deadlock-warning.js';
import { asEntityHooks, ENTITY_EVENTS, markingSave } from '../joining/outside-write-check.js';
import { noteBegin, openStream, releaseRunner, sendQuery } from './runner-methods.js';
import { createRunner } from './data-source-methods.js';
import { asRawQuery } from '../runners/session-settings.js';
import { standIns } from '../runners/start-hook-stand-in.js';
import { staleSaveCheckOf, type UpdateEvent } from '../stale-saves/stale-save-check.js';
import { keepingLocks } from './unawaited-writes.js';
import {
  isDeclared,
  missingRunnerMembers,
  parametersOfQuery,
  prototypeOf,
  runnerPrototypeOf,
  sourceOf,
  withQueryText,
  type EntityMetadata,
  type Manager,
  type ManagerMethod,
  type Prototypes,
  type Runner,
  type SelectBuilder,
  type Source,
} from '../internals/private-members.js';

/** A table of patches. Each key is the name of a method, and each value is the wrapper that `wrapMethod` puts around that method. */
type Patches<Self = object> = Readonly<
  Record<string, (send: Send, args: never, self: Self, native: never) => unknown>
>;

type Send = (...args: unknown[]) => Promise<never>;

/**
 * Returns the library's wrappers for the methods of a `DataSource`.
 *
 * @param isLate - true if the method to be wrapped is itself a wrapper that the application has added after startup
 */
function dataSourcePatches(isLate: boolean): Patches<Source> {
  return {
    /**
     * Inside a locked method with `transaction: true` or `typeormLock()`, this returns a runner on the connection of the call's
     * transaction. Repositories, managers, query builders and lazy relations then all use that transaction, because each of them creates a
     * runner per query. Inside any other lock, this returns a runner for the primary instead of a replica, because a replica may lack what
     * the last holder wrote.
     *
     * This method also patches a data source that was no provider at startup, such as one that a multi-tenant application creates for each
     * customer.
     */
    createQueryRunner(create, request: [], used, native: Source['createQueryRunner']) {
      const record = (used as Partial<Source>).driver && patchAtUse(used);
      return record?.isPatched ? createRunner(record, used, native, request, isLate) : create(...request);
    },

    /** Keeps the locks until a raw query has ended, even if the query is not awaited. That includes a SELECT, which may write, too. */
    query(send, request: Parameters<Source['query']>, { driver }: Partial<Source>) {
      if (driver === undefined || !recordOf(sourceOf(driver)).isPatched) return send(...request);
      return keepingLocks(asRawQuery(request, () => send(...request)));
    },
  };
}

const CACHE_PATCHES: Patches = {
  /** TypeORM's query cache finds nothing inside a lock, because a locked call must read what the last holder wrote. */
  getFromCache: (get, request: []) => (isInsideLock() ? Promise.resolve() : get(...request)),

  /** TypeORM's query cache stores nothing inside a lock, because other requests must not get rows that the call may roll back. */
  storeInCache: (store, request: []) => (isInsideLock() ? Promise.resolve() : store(...request)),
};

/**
 * The patch of `save()` and its relatives. It keeps the locks until the write has ended, even if the write is not awaited. If the locked
 * call has a transaction, the commit also waits for the write. If the save fails there after some of its statements, the whole call fails,
 * because the save has no transaction of its own that could undo those statements.
 */
const patchOfSave: Patches<Manager>[string] = (_save, request: [], self, native: ManagerMethod) =>
  markingSave(self, () => runSave(self, (manager) => keepingLocks(native.apply(manager, request))));

const MANAGER_PATCHES: Patches<Manager> = {
  /**
   * The patch of `manager.transaction(callback)`:
   *
   * - A lock that is taken inside the callback lasts until the commit.
   * - If a locked method begins the transaction, its lock lasts until the transaction ends, even if the method doesn't await it.
   * - Inside another transaction on the same connection, the transaction becomes a savepoint. Parallel savepoints wait for each other, so
   *   that the rollback of one doesn't undo another.
   * - Inside a locked method with a transaction, this throws if it is asked for a stricter isolation level than the method has.
   */
  transaction(_begin, request: [], manager, native: ManagerMethod) {
    patchAtUse(sourceOf(manager));
    return keepingLocks(runTransaction(manager, native, request));
  },

  save: patchOfSave,
  remove: patchOfSave,
  softRemove: patchOfSave,
  recover: patchOfSave,
};

/** The patches of the four query builders that insert, update, delete and softly delete. Repositories use those builders, too. */
const WRITE_BUILDER_PATCHES: Patches = {
  /** Keeps the locks until the write has ended, even if it is not awaited. Otherwise the next holder could read before the write. */
  execute: (execute, request: []) => keepingLocks(execute(...request)),
};

const SELECT_BUILDER_PATCHES: Patches<SelectBuilder> = {
  /**
   * Lets a repository use `pessimistic_write` inside a locked method with a transaction. TypeORM allows that only if the builder's runner
   * reports an open transaction.
   */
  obtainQueryRunner(obtain, _request, builder) {
    const runner = obtain() as unknown as Runner;
    if (runner !== builder.queryRunner && isJoined(runner)) runner.isForSelectBuilder = true;
    return runner;
  },

  /** On MySQL and MariaDB, records which entities a transaction inside a locked call has loaded: see `stale-saves/stale-save-check.ts`. */
  executeEntitiesAndRawResults(execute, request: [Runner], builder) {
    const check = staleSaveCheckOf(request[0]);
    return check?.watchQuery(builder, () => execute(...request)) ?? execute(...request);
  },
};

/** Marks the async context of entity hooks, such as `afterInsert`, with the runner of their event: see `joining/outside-write-check.ts`. */
const patchOfHooks: Patches<{ readonly queryRunner: Runner }>[string] = (broadcast, request: [], self) =>
  asEntityHooks(self.queryRunner, () => broadcast(...request));

const BROADCASTER_PATCHES: Patches<{ readonly queryRunner: Runner }> = {
  ...Object.fromEntries(ENTITY_EVENTS.map((name) => [name, patchOfHooks])),

  /**
   * The patch of the method that runs the `beforeUpdate` hooks. It rejects a `save()` that would undo another session's change: see
   * `stale-saves/stale-save-check.ts`.
   *
   * As for all entity hooks, it also records `event.queryRunner` in the async context. If the hook calls a locked method, the method's
   * writes through that runner are then allowed, although they are outside its transaction.
   */
  broadcastBeforeUpdateEvent(broadcast, request: UpdateEvent, { queryRunner }) {
    const broadcasting = asEntityHooks(queryRunner, () => broadcast(...request));
    staleSaveCheckOf(queryRunner)?.checkUpdate(request);
    return broadcasting;
  },

  /**
   * The patch of the method with which TypeORM calls its subscribers. It acts on two kinds of events:
   *
   * - At a load, it records the entities' values before `@AfterLoad()` changes them. The library uses those to detect a `save()` that would
   *   undo another session's change.
   * - For `afterTransactionCommit` and `afterTransactionRollback`, it records `event.queryRunner` in the async context. If the hook calls a
   *   locked method, the method's writes through that runner are then allowed, although they are outside its transaction.
   */
  broadcast(broadcast, request: [string, EntityMetadata, object[]], { queryRunner }) {
    const [event, metadata, entities] = request;
    if (event === 'Load') staleSaveCheckOf(queryRunner)?.noteLoad(metadata, entities);
    return /^AfterTransaction(?:Commit|Rollback)$/.test(event)
      ? asEntityHooks(queryRunner, () => broadcast(...request))
      : broadcast(...request);
  },
};

/**
 * Returns the library's wrappers for the methods of a query runner, on PostgreSQL, MySQL and MariaDB. `query` is TypeORM's original method.
 */
function runnerPatches({ query }: Runner): Patches<Runner> {
  return {
    /**
     * The patch of `startTransaction()`. It records the new transaction, so that a locked method can run in it when it gets this runner or
     * its manager as an argument.
     *
     * If the application calls `startTransaction()` directly, and not through `transaction()`, the transaction is also recorded in the
     * async context. There, `afterCommit()` can find it. And if a locked method sends queries in it without getting it as an argument, the
     * method's lock can be kept until the commit.
     */
    startTransaction(start, [isolation]: [string?], runner) {
      if (standIns.has(runner)) return Promise.resolve();
      const link = noteBegin(runner, isolation, query);
      const starting = start(isolation);
      return link?.watchStart(starting) ?? starting;
    },

    /**
     * The patch of `query()`, which every TypeORM query passes. All queries get the checks in `transactions/guards`. A locked method's
     * write is rejected if it would run outside the method's transaction (`joining/outside-write-check.ts`).
     *
     * In a transaction that the application has begun:
     * - The COMMIT or ROLLBACK releases the locks that were taken inside the transaction.
     * - Once the transaction has a lock, its queries run one at a time. Writes that come after its rollback are rejected.
     * - On MySQL and MariaDB, a read could return rows from before the lock. It gets `LOCK IN SHARE MODE`, or is rejected if that doesn't
     *   help.
     * - Once the transaction has a lock or fencing token in this database, statements that would end it early are rejected.
     *
     * If code inside that transaction sends a query on another connection, as an injected repository does:
     * - The query is moved into the transaction if it needs a table that a locked method has written there.
     * - Every read is moved once the library has failed to parse the table name of such a write.
     * - The query is rejected instead of moved if it comes from another locked method with its own transaction.
     * - On PostgreSQL, a query that is not moved is cancelled after it has waited 5 seconds for a row that the idle transaction has locked.
     *   Inside `outsideLocks()`, it only causes a warning.
     */
    query(_send, [sql, ...more]: [string, ...unknown[]], self, native: Runner['query']) {
      const instead = standIns.get(self);
      if (instead !== undefined) return instead.call(self, sql, ...more);
      return sendQuery(self, sql, parametersOfQuery(sql, more[0]), (runner, text) =>
        watchIfOutside(runner, native.call(runner, withQueryText(sql, text), ...more)),
      );
    },

    /**
     * The patch of `stream()`. It rejects or rewrites the stream's SQL in the same cases as the patch of `query()`.
     *
     * - If the library moves a stream from another connection into a transaction, it reads all rows into memory.
     * - If the transaction has a lock or fencing token in this database, other queries wait until the stream is fully read. The end of that
     *   transaction closes the stream.
     */
    stream: (_open, [sql, ...more]: [string], self, native: Runner['stream']) =>
      openStream(self, sql, (runner, text) => native.call(runner, text, ...more)),

    /** Rolls back the runner's transaction if that has locks and is still open. Those locks would otherwise never be released. */
    release: (release, _request, runner) => releaseRunner(runner, release),
  };
}

/** The methods that already are the library's wrappers, so that none is wrapped twice. */
const patched = processGlobal('patched', () => new WeakSet<object>());

/** The prototypes that this copy of the package has patched. */
const patchedHere = new WeakSet<object>();

function apply<Self>(target: object, patches: Patches<Self>): boolean {
  if (!isFirstPatch(target, 'TypeORM')) return false;
  patchedHere.add(target);
  for (const name of Object.keys(patches)) applyOne(target, name, patches);
  return true;
}

/** Patches one method, unless it is patched already. A subclass, such as the manager of sql.js, may inherit a patched method. */
function applyOne<Self>(target: object, name: string, patches: Patches<Self>): void {
  if (patched.has(unbound(target, name as never))) return;
  wrapMethod(target, name, patches[name] as never);
  patched.add(Object(unbound(target, name as never)) as object);
}

/**
 * Patches a method of a data source on the object that defines the method, usually the prototype. The data source itself must get no new
 * property: a copy of the data source would take that property over, and it would hide the copy's own version of the method.
 */
function applyToSource(source: Source, name: 'createQueryRunner' | 'query', isLate = false): void {
  const owner = patched.has(unbound(source, name)) ? undefined : ownerOf(source, name);
  if (owner !== undefined) applyOne(owner, name, dataSourcePatches(isLate));
}

/**
 * Patches `createQueryRunner` again, around the wrappers that the application has added after startup: see
 * `runners/late-runner-wrappers.ts`.
 */
export function patchAroundLateWrappers(source: Source): void {
  applyToSource(source, 'createQueryRunner', true);
}

/** Applies all patches of this file to a data source and its classes. Does nothing the second time. */
export function patchDataSource(source: Source): DataSourceRecord {
  const record = recordOf(source);
  if (record.isPatched || source.options.type === 'mongodb') return record;
  record.isPatched = true;
  applyToSource(source, 'createQueryRunner');
  applyToSource(source, 'query');
  const { queryResultCache } = source;
  record.earlyCreateRunner = unbound(source, 'createQueryRunner');
  if (queryResultCache !== undefined) apply(queryResultCache, CACHE_PATCHES);
  apply(prototypeOf(source.createEntityManager()), MANAGER_PATCHES);
  for (const kind of ['insert', 'update', 'delete', 'softDelete'] as const)
    apply(prototypeOf(source.createQueryBuilder()[kind]()), WRITE_BUILDER_PATCHES);
  if (record.family === undefined) return record;
  record.warnOfMissing('TypeORM', missingRunnerMembers(source), 'Nested transactions can fail.');
  apply(prototypeOf(source.createQueryBuilder()), SELECT_BUILDER_PATCHES);
  const { broadcaster } = source.driver.createQueryRunner('master') as Partial<Runner>;
  if (broadcaster !== undefined) apply(prototypeOf(broadcaster), BROADCASTER_PATCHES);
  const runners = runnerPrototypeOf(source);
  const plain = WATCHED_METHODS.filter((name) => isDeclared(runners, name));
  if (apply(runners, runnerPatches(runners)))
    for (const name of plain) plainMethods.add(unbound(runners, name));
  return record;
}

/**
 * Patches a data source for `typeormLock()` or `typeormTransactions()`. The query runners that those two create inside locked methods share
 * much state with the patches, so both must come from the same copy of this package.
 *
 * @throws {LockConfigurationError} another copy of this package has patched TypeORM.
 */
export function patchForJoining(source: Source): DataSourceRecord {
  const record = patchDataSource(source);
  if (
    !patchedHere.has(prototypeOf(source.createEntityManager())) ||
    (record.family && !patchedHere.has(runnerPrototypeOf(source)))
  )
    throw missingPatchesError(
      'This process has loaded nestjs-distributed-lock twice, and the other copy has patched TypeORM. Import LockModule, ' +
        'typeormLock() and typeormTransactions() in one package, and in one way: all by import, or all by require.',
    );
  return record;
}

/**
 * The running applications that have not switched TypeORM's patches off. While there is one, data sources are patched at their first use,
 * because a data source doesn't show which application it belongs to.
 */
export const patchingApplications = processGlobal('patching-applications', () => new Set<object>());

/** Patches the classes of one copy of TypeORM, so that the library notices each of its data sources at that data source's first use. */
export function patchClasses([sources, managers]: Prototypes): void {
  apply(managers, MANAGER_PATCHES);
  applyToSource(sources, 'createQueryRunner');
}

/**
 * Patches a data source at its first query or transaction. Does nothing if the TypeORM integration is switched off for this data source, or
 * in all running Nest applications.
 *
 * @param used - the data source, or a multi-tenant proxy that leads to a different one at each call. So the real data source is found
 *   through `used.driver`.
 */
function patchAtUse(used: Source): DataSourceRecord {
  const source = sourceOf(used.driver);
  const record = recordOf(source);
  return record.isPatched || record.isSwitchedOff || patchingApplications.size === 0
    ? record
    : patchDataSource(source);
}
