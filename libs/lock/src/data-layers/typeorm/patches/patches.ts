/**
 * Everything that the library changes in TypeORM. TypeORM has no hook around a transaction or a query, so the tables below wrap
 * its methods. Read those first, and then `patchDataSource`, which applies them.
 *
 * - **When**: `LockModule` patches each data source among the providers at its start, whichever strategy it has, unless it has
 *   `integrations: { typeorm: false }`. `typeormLock()` and `typeormTransactions()` patch theirs at their first use. While such an
 *   application runs, every other data source is patched at its first query or transaction. MongoDB is left alone. A patch is never removed.
 * - **Where**: on TypeORM's classes, and around the application's wrappers of a data source's two methods. A data source gets no new
 *   property, and each patch acts on its `this`, so a copy of a data source keeps its own behaviour. Data sources that are not patched share those classes. For them,
 *   the patches only warn of a write that misses a lock's transaction, and keep a lock until a write inside it has ended. They
 *   don't keep it for a raw `query()` of theirs.
 * - **Without any lock**, no query is rewritten, and late work is left to TypeORM. A nested `transaction()` gets a proxy of the manager, and has the
 *   connection first: other queries of its outer transaction wait until it ends or is idle. The commit waits for it too, for 10
 *   seconds, and then fails if it has written. Its rollback fails the outer transaction if that undoes a write of other code. Exception: if it
 *   outlives the transaction around it, its later writes are refused. On databases other than PostgreSQL, MySQL and MariaDB, each commit
 *   waits for one pass of the event loop.
 *
 * A **transactional call** is a call with `transaction: true` or `typeormLock()`. A query **joins** a transaction when it is sent on
 * that transaction's connection, though its code asked for another one.
 *
 * Other changes are made to single objects, and not to classes:
 *
 * - A connection that a lock uses gets TCP keep-alive and listeners. If a paused stream of `mysql2` is on it, a statement of the lock
 *   resumes that stream, and replaces the connection's `pause` for that time (`drivers/`).
 * - With `typeormLock()` or `typeormTransactions()`, a connection of `mysql2` gets its own `addCommand` once the application has begun a
 *   transaction on it, also inside a locked call. That only listens (`drivers/mysql2-statements.ts`).
 * - Each new connection of a `pg` pool gets a listener for errors, once a lock has used the pool (`pool/checkouts.ts`).
 * - The runner of a transactional call gets its own `query` and `broadcaster` until its end. If the application has hooks around queries,
 *   its connection gets its own `query` during the begin and the end (`session/call-runner.ts`).
 * - `data` of a call's runner gets a getter at the first `save(entity, { data })` that subscribers hear of (`runners/runner-data.ts`).
 * - If the application wraps `startTransaction()`, a new runner runs that wrapper for each transaction inside a call. Meanwhile it has its
 *   own `connect`, and the patches divert its begin and its queries (`runners/start-hooks.ts`).
 * - `typeorm-transactional` loses the commit hooks of a transaction that has become a savepoint. `afterCommit()` runs them instead
 *   (`runners/manager-contexts.ts`).
 * - Under `replaceLocks`, the runner of a test's own transaction is wrapped while calls run (`testing/test-doubles/test-runner-uses.ts`).
 * - While a mapped row is locked through such hooks, the connection's `query` lifts the driver's time-out (`rows/deferred-row-lock.ts`).
 * - A call that has waited in the process moves its request forward in the pool's queue (`pool/queue-position.ts`).
 * - The query runner and manager of a transaction get a private field (`../../transactions/carriers.ts`).
 * - `broadcast` of the application's runner is wrapped until its transaction ends, once a runner in a transactional call inside it has
 *   committed, and there are subscribers (`joining/application-link.ts`).
 * - A COMMIT on PostgreSQL adds a listener for its answer to the connection, if a lock, savepoint or `afterCommit` depends on it
 *   (`drivers/pg.ts`).
 * - `read` of a stream in a transaction with locks is wrapped, to notice a reader that has stopped (`session/lock-session.ts`).
 * - An error of a subscriber after the commit gets a note in its message (`session/lock-link.ts`).
 * - If TypeORM is unused at the start, its global gets a setter until its first use (`loaded-typeorm.ts`).
 * - `AsyncLocalStorage.prototype.getStore` is wrapped for one synchronous call, to find the storage of `typeorm-transactional`
 *   (`runners/manager-contexts.ts`).
 *
 * `private-members.ts` lists what is used beyond TypeORM's documented API. `../cls/patches.ts` is the twin of this file.
 *
 * `docs/reference/integrations.md` lists what `LockModule` changes in Nest itself. Its wrappers and hooks are in `nest/setup/locked-methods.ts`,
 * `nest/integrations/event-consumers.ts`, `nest/module/lifecycle-order.ts` and `schedules/cron/nest-schedule.ts`.
 *
 * TypeORM's classes stay patched until the process exits.
 */
import { isFirstPatch, wrapMethod } from '../../../utils/wrap-method.js';
import { refusalOfPatches } from '../../../contracts/integrations.js';
import { processGlobal } from '../../../utils/process-global.js';
import { ownerOf, unbound } from '../../../utils/provider-proxies.js';
import { isInsideLock } from '../../../transactions/state/transaction.js';
import { isJoined, recordOf, type DataSourceRecord } from '../internals/data-source-record.js';
import { plainMethods, WATCHED_METHODS } from '../internals/hooks.js';
import { runSave, runTransaction } from './manager-methods.js';
import { watchIfOutside } from '../joining/outside-queries.js';
import { asEntityHooks, ENTITY_EVENTS, markingSave } from '../joining/outside-writes.js';
import { noteBegin, openStream, releaseRunner, sendQuery } from './runner-methods.js';
import { createRunner } from './source-methods.js';
import { asRawQuery } from '../runners/session-settings.js';
import { standIns } from '../runners/start-hooks.js';
import { staleSaveCheckOf, type UpdateEvent } from '../stale-saves/stale-save-check.js';
import { keepingLocks } from './unawaited-writes.js';
import {
  isDeclared,
  missingOfRunners,
  parametersOfQuery,
  prototypeOf,
  runnersOf,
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

/** For each method of an object: its wrapper, as `wrapMethod` takes it. */
type Patches<Self = object> = Readonly<
  Record<string, (send: Send, args: never, self: Self, native: never) => unknown>
>;

type Send = (...args: unknown[]) => Promise<never>;

/** @param isLate - whether the application has wrapped the method after the start */
function dataSourcePatches(isLate: boolean): Patches<Source> {
  return {
    /**
     * In a transactional call, it returns a runner on the connection of the call's transaction. That makes repositories, managers,
     * query builders and lazy relations join, because each of them asks for a runner per query. In any other lock, it returns the
     * primary in place of a replica, because a replica may lack what the last holder wrote.
     *
     * It also patches a data source that was no provider at the start, such as that of a tenant.
     */
    createQueryRunner(create, request: [], used, native: Source['createQueryRunner']) {
      const record = (used as Partial<Source>).driver && patchAtUse(used);
      return record?.isPatched ? createRunner(record, used, native, request, isLate) : create(...request);
    },

    /** Keeps the locks until a raw query has ended, even if it is not awaited. A SELECT may write, too. */
    query(send, request: Parameters<Source['query']>, { driver }: Partial<Source>) {
      if (driver === undefined || !recordOf(sourceOf(driver)).isPatched) return send(...request);
      return keepingLocks(asRawQuery(request, () => send(...request)));
    },
  };
}

const CACHE_PATCHES: Patches = {
  /** Finds nothing inside a lock, because a locked call must read what the last holder wrote. */
  getFromCache: (get, request: []) => (isInsideLock() ? Promise.resolve() : get(...request)),

  /** Stores nothing inside a lock, because other requests must not get rows that the call may roll back. */
  storeInCache: (store, request: []) => (isInsideLock() ? Promise.resolve() : store(...request)),
};

/**
 * Keeps the locks until the write has ended, even if it is not awaited. In a transactional call, the commit waits for it too. If it
 * fails there after a part of its statements, the call fails, because TypeORM begins no transaction of its own for it.
 */
const patchOfSave: Patches<Manager>[string] = (_save, request: [], self, native: ManagerMethod) =>
  markingSave(self, () => runSave(self, (manager) => keepingLocks(native.apply(manager, request))));

const MANAGER_PATCHES: Patches<Manager> = {
  /**
   * Makes a lock inside the callback last until the commit. Inside another transaction on the same connection, it becomes a
   * savepoint that waits for the connection, so that parallel ones don't undo each other. It keeps the locks around it, even if it is not awaited.
   * In a transactional call, an isolation level that is stricter than that of the call's transaction is refused.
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

/** For the four classes that insert, update, delete and softly delete. Repositories use them, too. */
const WRITE_BUILDER_PATCHES: Patches = {
  /** Keeps the locks until the write has ended, even if it is not awaited. Otherwise the next holder would read before it. */
  execute: (execute, request: []) => keepingLocks(execute(...request)),
};

const SELECT_BUILDER_PATCHES: Patches<SelectBuilder> = {
  /** Lets a repository lock rows in a transactional call. TypeORM asks its runner whether a transaction is open. */
  obtainQueryRunner(obtain, _request, builder) {
    const runner = obtain() as unknown as Runner;
    if (runner !== builder.queryRunner && isJoined(runner)) runner.isOfSelect = true;
    return runner;
  },

  /** On MySQL and MariaDB, notes which entities a transaction inside a locked call has loaded: see `stale-saves/stale-save-check.ts`. */
  executeEntitiesAndRawResults(execute, request: [Runner], builder) {
    const check = staleSaveCheckOf(request[0]);
    return check?.watchQuery(builder, () => execute(...request)) ?? execute(...request);
  },
};

/** Shows the runner whose entity hooks are running: see `joining/outside-writes.ts`. */
const patchOfHooks: Patches<{ readonly queryRunner: Runner }>[string] = (tell, request: [], self) =>
  asEntityHooks(self.queryRunner, () => tell(...request));

const BROADCASTER_PATCHES: Patches<{ readonly queryRunner: Runner }> = {
  ...Object.fromEntries(ENTITY_EVENTS.map((name) => [name, patchOfHooks])),

  /** Also refuses a `save()` that would undo the change of another session: see `stale-saves/stale-save-check.ts`. */
  broadcastBeforeUpdateEvent(tell, request: UpdateEvent, { queryRunner }) {
    const told = asEntityHooks(queryRunner, () => tell(...request));
    staleSaveCheckOf(queryRunner)?.checkUpdate(request);
    return told;
  },

  /** Shows loaded entities to that check before `@AfterLoad()` changes them. The hooks after a transaction count as entity hooks. */
  broadcast(tell, request: [string, EntityMetadata, object[]], { queryRunner }) {
    const [event, metadata, entities] = request;
    if (event === 'Load') staleSaveCheckOf(queryRunner)?.noteLoad(metadata, entities);
    return /^AfterTransaction(?:Commit|Rollback)$/.test(event)
      ? asEntityHooks(queryRunner, () => tell(...request))
      : tell(...request);
  },
};

/** Only for PostgreSQL, MySQL and MariaDB. `query`: TypeORM's own method. */
function runnerPatches({ query }: Runner): Patches<Runner> {
  return {
    /**
     * Notes that a transaction begins, so that a locked method that gets this runner or its manager can join it. If the application
     * begins it by hand, this also marks the caller's async context, so that it can keep the lock of a method that only uses it.
     * `afterCommit()` waits for the transaction of that mark.
     */
    startTransaction(start, [isolation]: [string?], runner) {
      if (standIns.has(runner)) return Promise.resolve();
      const link = noteBegin(runner, isolation, query);
      const starting = start(isolation);
      return link?.watchStart(starting) ?? starting;
    },

    /**
     * Sees the COMMIT or ROLLBACK of the application's transaction, and then releases the locks that were taken inside it. Once that
     * transaction has a lock, its queries run one at a time, and writes that come after its rollback are refused. On MySQL and
     * MariaDB, a read that would get rows from before the lock gets `LOCK IN SHARE MODE`, or is refused where that doesn't help.
     * Once it has a lock or fence in this database, statements that would end it early are refused.
     *
     * Code inside that transaction may send a query on another connection. If the query needs a table that a locked call has written
     * in the transaction, or is a read after a write to an unknown table, it joins, or is refused if it belongs to another transactional call. If it doesn't join, on PostgreSQL it
     * is cancelled after 5 seconds of waiting for a row of the idle transaction. A query in `outsideLocks()` only gets a warning.
     *
     * It also passes the guards, and refuses a write that would miss its call's transaction (`joining/outside-writes.ts`).
     */
    query(_send, [sql, ...more]: [string, ...unknown[]], self, native: Runner['query']) {
      const instead = standIns.get(self);
      if (instead !== undefined) return instead.call(self, sql, ...more);
      return sendQuery(self, sql, parametersOfQuery(sql, more[0]), (runner, text) =>
        watchIfOutside(runner, native.call(runner, withQueryText(sql, text), ...more)),
      );
    },

    /**
     * A stream is refused or rewritten as a query is. One that joins is read into memory. In a transaction with a lock or fence in this database, it has the connection
     * until it is read, and the end of the transaction closes it.
     */
    stream: (_open, [sql, ...more]: [string], self, native: Runner['stream']) =>
      openStream(self, sql, (runner, text) => native.call(runner, text, ...more)),

    /** Rolls back a transaction with locks that is still open, because its locks would never be released. */
    release: (release, _request, runner) => releaseRunner(runner, release),
  };
}

/** The wrapped methods. */
const patched = processGlobal('patched', () => new WeakSet<object>());

/** The prototypes that this copy of the package has patched. */
const patchedHere = new WeakSet<object>();

function apply<Self>(target: object, patches: Patches<Self>): boolean {
  if (!isFirstPatch(target, 'TypeORM')) return false;
  patchedHere.add(target);
  for (const name of Object.keys(patches)) applyOne(target, name, patches);
  return true;
}

/** A subclass, such as the manager of sql.js, may inherit a wrapped method. */
function applyOne<Self>(target: object, name: string, patches: Patches<Self>): void {
  if (patched.has(unbound(target, name as never))) return;
  wrapMethod(target, name, patches[name] as never);
  patched.add(Object(unbound(target, name as never)) as object);
}

/** Patches a method of a data source where it is defined. A property of the data source itself would hide the method of each copy. */
function applyToSource(source: Source, name: 'createQueryRunner' | 'query', isLate = false): void {
  const owner = patched.has(unbound(source, name)) ? undefined : ownerOf(source, name);
  if (owner !== undefined) applyOne(owner, name, dataSourcePatches(isLate));
}

/** Puts the patch of `createQueryRunner` before the wrappers that have come since the start: see `runners/post-start-wrappers.ts`. */
export function passLateWrappers(source: Source): void {
  applyToSource(source, 'createQueryRunner', true);
}

/** Applies the tables to a data source and its classes. Does nothing the second time. */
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
  record.warnOfMissing('TypeORM', missingOfRunners(source), 'Nested transactions can fail.');
  apply(prototypeOf(source.createQueryBuilder()), SELECT_BUILDER_PATCHES);
  const { broadcaster } = source.driver.createQueryRunner('master') as Partial<Runner>;
  if (broadcaster !== undefined) apply(prototypeOf(broadcaster), BROADCASTER_PATCHES);
  const runners = runnersOf(source);
  const plain = WATCHED_METHODS.filter((name) => isDeclared(runners, name));
  if (apply(runners, runnerPatches(runners)))
    for (const name of plain) plainMethods.add(unbound(runners, name));
  return record;
}

/**
 * For `typeormLock()` and `typeormTransactions()`. Their runners share much state with the patches, so both must come from one copy.
 *
 * @throws {LockConfigurationError} another copy of this package has patched TypeORM.
 */
export function patchForJoining(source: Source): DataSourceRecord {
  const record = patchDataSource(source);
  if (
    !patchedHere.has(prototypeOf(source.createEntityManager())) ||
    (record.family && !patchedHere.has(runnersOf(source)))
  )
    throw refusalOfPatches(
      'This process has loaded nestjs-distributed-lock twice, and the other copy has patched TypeORM. Import LockModule, ' +
        'typeormLock() and typeormTransactions() in one package, and in one way: all by import, or all by require.',
    );
  return record;
}

/** The running applications that have not switched TypeORM's patches off. A data source doesn't show whose it is. */
export const patchingApplications = processGlobal('patching-applications', () => new Set<object>());

/** Makes one copy of TypeORM show each of its data sources at its first use. */
export function patchClasses([sources, managers]: Prototypes): void {
  apply(managers, MANAGER_PATCHES);
  applyToSource(sources, 'createQueryRunner');
}

/** @param used - may be a proxy that stands for another tenant at each call, so the patches go to the driver's data source */
function patchAtUse(used: Source): DataSourceRecord {
  const source = sourceOf(used.driver);
  const record = recordOf(source);
  return record.isPatched || record.isSwitchedOff || patchingApplications.size === 0
    ? record
    : patchDataSource(source);
}
