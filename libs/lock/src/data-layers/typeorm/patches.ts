/**
 * Everything that the library changes in TypeORM. TypeORM has no hook around a transaction or a query, so the table below wraps
 * 17 of its methods, each once.
 *
 * - **When**: `LockModule` patches each data source among the providers at its start, whichever strategy it has. `typeormLock()`
 *   and `typeormTransactions()` patch theirs at their first use. MongoDB is left alone. A patch is never removed.
 * - **Where**: on the data source itself, and on TypeORM's classes. Other data sources of the process share those classes. For them,
 *   the patches only keep a lock until a write inside it has ended, and warn of a write beside a lock's transaction.
 * - **Without any lock**: the same statements are sent. But a nested `transaction()` has the connection to itself, so other queries
 *   of its outer transaction wait for its end, and so does the commit. Its own late writes are refused if it was rolled back.
 *
 * Other changes are made to objects that a lock uses, and not to classes:
 *
 * - A connection that a lock uses gets TCP keep-alive and listeners. While a stream of `mysql2` is paused on it, a statement of
 *   the lock resumes that stream (`drivers/`).
 * - Each connection of a `pg` pool gets a listener for errors, once a lock has used the pool (`connections/lock-database.ts`).
 * - A stream in a transaction with locks reports when it is read (`connections/lock-session.ts`).
 * - `AsyncLocalStorage.prototype.getStore` is wrapped for one synchronous call, to find the storage of `typeorm-transactional`
 *   (`joining/manager-contexts.ts`).
 *
 * `private-members.ts` lists what is read beyond TypeORM's documented API. `../cls/patches.ts` is the twin of this file.
 */
import { sharedByCopies } from '../../contracts/shared-by-copies.js';
import { isInsideLock, levelAround } from '../../transactions/transaction.js';
import { recordOf, type DataSourceRecord } from './data-source-record.js';
import { runSave, runTransaction } from './joining/manager-methods.js';
import { noteBegin, openStream, releaseRunner, sendQuery } from './joining/runner-methods.js';
import { keepingLocks, keepingLocksIfWrite } from './joining/unawaited-writes.js';
import {
  missingOfRunners,
  prototypeOf,
  type Manager,
  type ManagerMethod,
  type ResultCache,
  type Runner,
  type Source,
  type WriteBuilder,
} from './private-members.js';

/** For each method of an object: a function that gets TypeORM's own method, and returns its replacement. */
type Patches<Target> = { readonly [Name in keyof Target]?: (native: Target[Name]) => Target[Name] };

function dataSourcePatches(record: DataSourceRecord): Patches<Source> {
  const { dataSource } = record;
  return {
    /**
     * In a transactional call, it returns a runner on the connection of the call's transaction. That makes repositories, managers,
     * query builders and lazy relations join, because each of them asks for a runner per query. In any other lock, it returns the
     * primary in place of a replica, because a replica may lack what the last holder wrote.
     */
    createQueryRunner(native) {
      record.createOwnRunner = (mode) =>
        native.call(dataSource, mode === 'slave' && isInsideLock() ? 'master' : mode);
      return (mode) => {
        const frame = record.createJoinedRunner && levelAround(record);
        const joined =
          frame?.joinsAllQueries === true ? record.createJoinedRunner?.(frame.transaction) : undefined;
        return joined ?? record.createOwnRunner(mode);
      };
    },

    /** Keeps the locks until a raw write has ended, even if it is not awaited. Three parameters, because `typeorm-transactional` counts them. */
    query: (native) => (sql, parameters, runner) =>
      keepingLocksIfWrite(sql, native.call(dataSource, sql, parameters, runner)),
  };
}

function cachePatches(cache: ResultCache): Patches<ResultCache> {
  return {
    /** Finds nothing inside a lock, because a locked call must read what the last holder wrote. */
    getFromCache:
      (native) =>
      (...request) =>
        isInsideLock() ? Promise.resolve(undefined) : native.apply(cache, request),

    /** Stores nothing inside a lock, because other requests must not get rows that the call may roll back. */
    storeInCache:
      (native) =>
      (...request) =>
        isInsideLock() ? Promise.resolve() : native.apply(cache, request),
  };
}

/**
 * Keeps the locks until the write has ended, even if it is not awaited. In a transactional call, the commit waits for it too. If it
 * fails there after a part of its statements, the call fails, because TypeORM begins no transaction of its own for it.
 */
const patchOfSave = (native: ManagerMethod): ManagerMethod =>
  function (...request) {
    return runSave(this, (manager) => keepingLocks(native.apply(manager, request)));
  };

const MANAGER_PATCHES: Patches<Manager> = {
  /**
   * Makes a lock inside the callback last until the commit. Inside another transaction on the same connection, it becomes a
   * savepoint of the library, so that parallel ones don't undo each other. It keeps the locks around it, even if it is not awaited.
   */
  transaction: (native) =>
    function (...request) {
      return keepingLocks(runTransaction(this, native, request));
    },

  save: patchOfSave,
  remove: patchOfSave,
  softRemove: patchOfSave,
  recover: patchOfSave,
};

/** For the four classes that insert, update, delete and softly delete. Repositories use them, too. */
const WRITE_BUILDER_PATCHES: Patches<WriteBuilder> = {
  /** Keeps the locks until the write has ended, even if it is not awaited. Otherwise the next holder would read before it. */
  execute: (native) =>
    function (...request) {
      return keepingLocks(native.apply(this, request));
    },
};

/** Only for PostgreSQL, MySQL and MariaDB. `query`: TypeORM's own method. */
function runnerPatches({ query }: Runner): Patches<Runner> {
  return {
    /** Notes that a transaction begins, so that a locked method that gets this runner or its manager can join it. */
    startTransaction: (native) =>
      function (isolation) {
        noteBegin(this, isolation, query);
        return native.call(this, isolation);
      },

    /**
     * Sees the COMMIT or ROLLBACK of the application's transaction, and then releases the locks that were taken inside it. Once that
     * transaction has a lock, its queries pass the query gate. The gate refuses those that would end it early, and on MySQL and
     * MariaDB adds `LOCK IN SHARE MODE` to reads that would get rows from before the lock.
     *
     * A query that its code sends on another connection joins it if the query needs a table that a locked call has written there.
     * On PostgreSQL, such a query is cancelled after 5 seconds if it waits for a row of that transaction.
     */
    query: (native) =>
      function (sql, ...more) {
        return sendQuery(this, sql, (runner, text) => native.call(runner, text, ...more));
      },

    /** The same for a stream, which has the connection of a transaction with locks until it is read. */
    stream: (native) =>
      function (sql, ...more) {
        return openStream(this, sql, (runner, text) => native.call(runner, text, ...more));
      },

    /** Rolls back a transaction with locks that is still open, because its locks would never be released. */
    release: (native) =>
      function () {
        return releaseRunner(this, () => native.call(this));
      },
  };
}

/** The objects and prototypes that have their patches. */
const patched = sharedByCopies('patched', () => new WeakSet<object>());

function apply<Target extends object>(target: Target, patches: Patches<Target>): void {
  if (patched.has(target)) return;
  patched.add(target);
  for (const name of Object.keys(patches) as (keyof Target)[])
    target[name] = patches[name]?.(target[name]) ?? target[name];
}

/** Applies the table to a data source and its classes. Does nothing the second time. */
export function patchDataSource(source: Source): DataSourceRecord {
  const record = recordOf(source);
  if (record.isPatched || source.options.type === 'mongodb') return record;
  record.isPatched = true;
  apply(source, dataSourcePatches(record));
  if (source.queryResultCache !== undefined)
    apply(source.queryResultCache, cachePatches(source.queryResultCache));
  apply(prototypeOf(source.createEntityManager()), MANAGER_PATCHES);
  for (const kind of ['insert', 'update', 'delete', 'softDelete'] as const)
    apply(prototypeOf(source.createQueryBuilder()[kind]()), WRITE_BUILDER_PATCHES);
  if (record.family === undefined) return record;
  record.warnOfMissing('TypeORM', missingOfRunners(source), 'Nested transactions can fail.');
  const runners = prototypeOf(source.driver.createQueryRunner('master'));
  apply(runners, runnerPatches(runners));
  return record;
}
