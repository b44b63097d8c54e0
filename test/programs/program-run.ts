import { randomUUID } from 'node:crypto';
import type { Readable } from 'node:stream';
import { setImmediate as nextTurn, setTimeout as sleep } from 'node:timers/promises';
import { afterCommit, currentLease, outsideLocks, type Lease } from 'nestjs-distributed-lock';
import { DataSource, type EntityManager } from 'typeorm';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { isInjected } from '../support/orms/injected-clients';
import { BatchedMethods, byHand, MethodsWithManager, type Application } from './applications';
import { newNote } from './entities';
import type { Body, Key, Program, Step } from './program';
import { TAKEN_ENTRY, type Statements } from './spellings';

/** A call or transaction, and what its caller saw. */
interface Scope {
  readonly kind: 'plain call' | 'transactional call' | 'transaction' | 'runner';
  hasFailed: boolean;
  /** Whether the work of a transaction has ended. */
  hasEnded?: boolean;
  /** Whether a locked method has begun inside it. */
  hasLock?: boolean;
  /** Whether its caller has seen its end. */
  isOver?: boolean;
  /** Whether it is a transaction that the application has begun, and no savepoint. */
  readonly isOwnTransaction: boolean;
  /** Whether the work of a transaction has thrown. */
  hasThrown?: boolean;
  /** Whether PostgreSQL may have answered its COMMIT with a rollback. */
  mayBeAborted?: boolean;
}

/** Where a step runs. */
interface Place {
  readonly application: Application;
  readonly manager?: EntityManager;
  /** Whether the manager is that of a query runner, which a locked method must get as an argument. */
  readonly isByHand?: boolean;
  /** Whether it is inside code that is not awaited, or that has siblings. A scope around it may end first. */
  readonly isParallel?: boolean;
  /** Whether it is in the second attempt of a `retry`. */
  readonly isRetried?: boolean;
  /** All scopes around it. */
  readonly around: readonly Scope[];
  /** Those whose failure must undo its writes. */
  readonly bound: readonly Scope[];
  /** Whether a step of its request has thrown. Until then, nothing in the request may fail. */
  readonly request: { hasThrown: boolean };
}

/** What one call brings to a run of its method. */
interface Part {
  readonly place: Place;
  readonly body: Body;
  run(parts: readonly Part[]): Promise<void>;
}

/** What begins after the end of the application's own transaction is no part of it. */
function boundNow({ bound }: Place): readonly Scope[] {
  return bound.filter(({ hasEnded }) => hasEnded !== true);
}

function isInTransactionalCall(scopes: readonly Scope[]): boolean {
  return scopes.some(({ kind }) => kind === 'transactional call');
}

function isUndone(scopes: readonly Scope[]): boolean {
  return scopes.some(({ kind, hasFailed }) => hasFailed && kind !== 'plain call');
}

/** Whether its queries are in the transaction around it without any lock, too. MikroORM and nestjs-cls find that by the async context. */
function usesHandle({ application: { setup }, manager }: Place): boolean {
  return (
    manager !== undefined || !(['TypeORM', 'Sequelize'].includes(setup.client) || isInjected(setup.client))
  );
}

function isInEndedTransactionWithoutLock({ around }: Place): boolean {
  return around.some(({ isOwnTransaction, hasEnded, hasLock }) => isOwnTransaction && hasEnded && !hasLock);
}

/** After the commit of a transaction without a lock, its client refuses un-awaited queries, as it does without the library. */
function isLateForClient(error: unknown, place: Place): boolean {
  return (
    /Transaction (is |query )?already|(after the|UNSAFE_TRANSACTION: The) transaction has ended/.test(
      String(error),
    ) && isInEndedTransactionWithoutLock(place)
  );
}

/** Prisma 8 commits such a query if it is already on its way, and still rejects it. Under a lock, the commit waits for the query. */
function isSentLate(error: unknown, place: Place): boolean {
  return (
    String(error).includes('may have been sent') &&
    isInEndedTransactionWithoutLock(place) &&
    !place.around.some(({ kind }) => kind.endsWith('call'))
  );
}

/** Prisma 8 rejects all other work on a `tx` while a savepoint is open on it, also without the library. So parallel code begins none. */
function hasExclusiveSavepoints({ application, manager, isParallel }: Place): boolean {
  return application.setup.client === 'injected Prisma 8' && manager !== undefined && isParallel === true;
}

function countLoggedRollbacks(): number {
  return printed().match(/ERROR.*was rolled back at its COMMIT/g)?.length ?? 0;
}

function managerOf({ application, manager }: Place): EntityManager {
  return manager ?? application.module.get(DataSource).manager;
}

/**
 * As `Promise.all`, but code on a query runner with its own connection also awaits the siblings of a failed branch. With or without
 * locks, TypeORM would roll back only a sibling's savepoint, and return the connection to the pool with its transaction open.
 */
async function allOf(
  branches: readonly Promise<void>[],
  { manager, isByHand, around }: Place,
): Promise<unknown> {
  if (manager !== undefined && isByHand === true && !isInTransactionalCall(around))
    await Promise.allSettled(branches);
  return Promise.all(branches);
}

/** One inserted row. */
interface Write {
  readonly id: number;
  readonly place: Place;
  hasFailed: boolean;
  /** Whether it may be stored although its query or `save()` has failed. */
  mayStay?: boolean;
  /** Whether the library promises nothing about it. */
  isUnchecked?: boolean;
}

/**
 * A query runner's transaction has a connection of its own. The library rejects its write to a table that a locked call has changed in a
 * transaction around it, because the write could wait for that transaction for ever.
 */
function isBesideLockedWrite(error: unknown, { around, bound }: Place, writes: readonly Write[]): boolean {
  if (!String(error).includes('it belongs to a second transaction') || bound[0]?.kind !== 'runner')
    return false;
  const outer = around.slice(0, around.indexOf(bound[0]));
  return writes.some(
    ({ place }) => outer.includes(place.bound[0]) && place.around.some(({ kind }) => kind.endsWith('call')),
  );
}

class Thrown extends Error {}

/** Runs one program, and checks the promise against the stored rows. */
export class ProgramRun {
  private readonly book = randomUUID();
  private readonly writes: Write[] = [];
  private readonly duplicates: Place[] = [];
  private readonly runners: Scope[] = [];
  private readonly hooks: { readonly place: Place; runs: number }[] = [];
  private readonly holders = new Map<Key, Lease | undefined>();
  private readonly pending: Promise<unknown>[] = [];
  private readonly faults: string[] = [];

  /** @param mayRefuse - whether the library may refuse work that it can't tell to be safe */
  constructor(
    private readonly applications: readonly [Application, Application],
    private readonly sql: Statements,
    private readonly mayRefuse: boolean,
  ) {}

  /** Resolves to the broken promises. */
  async run(program: Program): Promise<readonly string[]> {
    const loggedBefore = countLoggedRollbacks();
    program.forEach((step, index) => {
      const application = this.applications[index % 2 === 0 ? 0 : 1];
      void this.branch([step], { application, around: [], bound: [], request: { hasThrown: false } });
    });
    await this.ended();
    await this.checkAborts(countLoggedRollbacks() - loggedBefore);
    const isDue = ({ place }: { place: Place }) =>
      !place.around.some(({ hasFailed, mayBeAborted }) => hasFailed || mayBeAborted);
    await eventually('afterCommit has run', () => this.hooks.filter(isDue).every(({ runs }) => runs > 0));
    await this.ended();
    await this.check();
    return this.faults;
  }

  private async ended(): Promise<void> {
    while (this.pending.length > 0) await Promise.all(this.pending.splice(0));
  }

  /** Starts steps that may outlive their caller. */
  private branch(body: Body, place: Place): Promise<void> {
    const running = this.body(body, place);
    this.pending.push(running.catch(() => undefined));
    return running;
  }

  private async body(body: Body, place: Place): Promise<void> {
    try {
      for (const step of body) await this.step(step, place);
    } catch (error) {
      const { code } = error as { code?: string };
      const text = `${String(error)} ${String((error as Error).cause)}`;
      // Where MariaDB checks snapshots, it refuses the method's read of a row that is newer than an earlier read.
      const isConflict = code !== 'LOCK_BUSY' && text.includes('Record has changed since last read');
      // MariaDB may find a deadlock between its gap locks under REPEATABLE READ. The call says so.
      // So does a call whose key is in use on the connection of a transaction around its own.
      if (
        /Deadlock found|a transaction around this one/.test(text) ||
        isConflict ||
        isLateForClient(error, place) ||
        isSentLate(error, place) ||
        isBesideLockedWrite(error, place, this.writes)
      )
        place.request.hasThrown = true;
      else if (
        !(place.request.hasThrown || this.mayRefuse) ||
        code === 'LOCK_BUSY' ||
        code === 'LOCK_STALE' ||
        error instanceof TypeError
      ) {
        this.faults.push(`failed without cause: ${String(error)}`);
      }
      throw error;
    }
  }

  private async step(step: Step, place: Place): Promise<unknown> {
    const { application, manager } = place;
    const outside = { application, around: [], bound: [], request: { hasThrown: false } };
    switch (step.do) {
      case 'write':
        return this.write(place, (id) => this.sql.addNote(this.book, id));
      case 'read':
        return application.rows(`SELECT id FROM ${this.sql.notes} WHERE book = ''`, manager);
      case 'duplicate':
        return place.isRetried === true ? undefined : this.duplicate(step, place);
      case 'retry':
        return this.body([step.step], place).catch(() =>
          // Nothing of the first attempt may make the second fail, unless they share a transaction.
          this.body([step.step], {
            ...place,
            isRetried: true,
            ...(place.around.length === 0 && { request: { hasThrown: false } }),
          }),
        );
      case 'save':
        return this.save(place, step.fails);
      case 'stream':
        return this.countRows(place, this.sql.notes, this.book, true);
      case 'runner':
        return this.runner(place, step.body);
      case 'pause':
        return step.ms === 0 ? nextTurn() : sleep(step.ms);
      case 'throw':
        place.request.hasThrown = true;
        throw new Thrown();
      case 'catch':
        return this.body(step.body, place).catch(() => undefined);
      case 'all':
        return allOf(
          step.branches.map((body) => this.branch(body, { ...place, isParallel: true })),
          place,
        );
      case 'forget': {
        // Such as a listener of an event, which gets no manager.
        const bound = place.bound.filter(({ kind }) => kind === 'transactional call');
        return void this.branch(step.body, {
          ...place,
          manager: undefined,
          isByHand: false,
          bound,
          isParallel: true,
        });
      }
      case 'outsideLocks':
        return void outsideLocks(() => this.branch([{ do: 'write' }], outside));
      case 'afterCommit': {
        // Outside a transactional call, it can't see the transaction of a query runner.
        const bound = isInTransactionalCall(place.bound)
          ? place.bound
          : place.bound.filter(({ kind }) => kind !== 'runner');
        // Inside, the rollback of a query runner drops it even if it only ran beside that.
        const beside = isInTransactionalCall(place.around)
          ? this.runners.filter(({ isOver }) => isOver !== true)
          : [];
        const hook = { place: { ...place, bound, around: [...place.around, ...beside] }, runs: 0 };
        this.hooks.push(hook);
        return afterCommit(() => {
          hook.runs += 1;
          return this.branch([{ do: 'write' }], outside);
        });
      }
      case 'transaction':
        if (hasExclusiveSavepoints(place)) return this.body(step.body, place);
        return this.scope('transaction', place, (inner, scope) =>
          application.transaction(
            (own) => this.workOf(scope, step.body, { ...inner, manager: own }),
            manager,
          ),
        );
      case 'call':
        return this.call(step, place, step.body, (part, keys) =>
          this.lock(place, keys, step.transaction, () => part.run([part])),
        );
      case 'batch': {
        const methods = application.module.get(BatchedMethods);
        const batched = async (part: Part, keys: readonly string[]): Promise<void> => {
          // Only calls of one request share a run, because an error of one fails the others.
          const own = await methods[step.transaction ? 'transactional' : 'plain'](
            keys.join(' '),
            (place.isByHand === true ? manager : undefined) ?? place.request,
            [part],
          );
          if (own.length !== 1 || own[0] !== part) this.faults.push('a call got the results of another');
        };
        const calls = step.bodies.map((body) =>
          this.call(
            step,
            { ...place, isParallel: step.bodies.length > 1 || place.isParallel },
            body,
            batched,
          ),
        );
        this.pending.push(Promise.allSettled(calls));
        return allOf(calls, place);
      }
    }
  }

  private async workOf(transaction: Scope, body: Body, place: Place): Promise<void> {
    try {
      await this.branch(body, place);
    } catch (error) {
      transaction.hasThrown = true;
      throw error;
    } finally {
      transaction.hasEnded = true;
    }
  }

  private async duplicate(
    { through, isCaught }: Extract<Step, { do: 'duplicate' }>,
    place: Place,
  ): Promise<void> {
    const manager = through === 'handle' ? place.manager : undefined;
    place.request.hasThrown = true;
    this.duplicates.push({ ...place, manager });
    try {
      await place.application.query(this.sql.addEntry(...TAKEN_ENTRY), manager);
      this.faults.push('a duplicate got no error');
    } catch (error) {
      if (!isCaught) throw error;
    }
  }

  private lock(
    { application, manager, isByHand }: Place,
    keys: readonly string[],
    transaction: boolean,
    work: () => Promise<void>,
  ): Promise<void> {
    if (manager === undefined || isByHand !== true)
      return application.locks.run(keys, work, transaction ? { transaction } : {});
    const methods = application.module.get(MethodsWithManager);
    return methods[transaction ? 'transactional' : 'plain'](keys.join(' '), manager, work);
  }

  /** A savepoint in a transactional call. Anywhere else, it has a connection of its own. */
  private runner(place: Place, body: Body): Promise<unknown> {
    // Inside another, it would wait for that one: as a savepoint for 10 seconds, and on its own connection for its keys.
    const blockers = isInTransactionalCall(place.around) ? place.bound.slice(-1) : place.bound;
    if (blockers.some(({ kind }) => kind === 'runner')) return this.step({ do: 'transaction', body }, place);
    const isSavepoint = isInTransactionalCall(place.bound);
    const bound = isSavepoint ? place.bound : [];
    return this.scope('runner', { ...place, bound }, (inner, scope) => {
      this.runners.push(scope);
      return byHand(place.application.module.get(DataSource), (manager) =>
        this.workOf(scope, body, { ...inner, manager, isByHand: true }),
      );
    });
  }

  private async save(place: Place, fails: boolean): Promise<void> {
    const [note, line] = [this.beginWrite(place), this.beginWrite(place)];
    if (fails) place.request.hasThrown = true;
    const entity = newNote(this.book, note.id, line.id, fails);
    // A failed `save()` on the manager of a transaction is committed if its error is caught, as it is without locks.
    note.mayStay = line.mayStay = fails && place.manager !== undefined;
    try {
      await managerOf(place).save(entity);
    } finally {
      // After the rollback of a transaction without locks, TypeORM stores each further statement of its manager by itself.
      const own = place.bound.at(-1);
      if (own?.hasEnded === true && own.hasLock !== true && !isInTransactionalCall(place.around))
        note.isUnchecked = line.isUnchecked = true;
    }
    note.hasFailed = line.hasFailed = false;
  }

  private async countRows(place: Place, table: string, book: string, streams: boolean): Promise<number> {
    // In pipeline mode, `pg` refuses all streams.
    if (!streams || place.application.isPipelined === true)
      return (await place.application.rows(`SELECT id FROM ${table} WHERE book = '${book}'`, place.manager))
        .length;
    const query = managerOf(place)
      .createQueryBuilder()
      .select('t.id')
      .from(table.replace(/["`]/g, ''), 't')
      .where('t.book = :book', { book });
    const rows: Readable = await query.stream();
    try {
      return (await rows.map((row) => nextTurn(row)).toArray()).length;
    } catch (error) {
      // The end of a transaction closes a stream that it doesn't await.
      if (place.isParallel === true && String(error).includes('A stream was closed'))
        place.request.hasThrown = true;
      throw error;
    }
  }

  private call(
    { keys, transaction, streams }: Extract<Step, { do: 'call' | 'batch' }>,
    place: Place,
    body: Body,
    locked: (part: Part, keys: readonly string[]) => Promise<void>,
  ): Promise<void> {
    const isTransactional = transaction || place.application.setup.strategy === 'typeormLock';
    const outermost = place.around.length === 0 ? keys : [];
    const run = async (parts: readonly Part[]): Promise<void> => {
      const lease = currentLease();
      // A refusal ends the transaction at once, and with it a lock of `typeormLock()`. The method then only runs to its end.
      const isHeld = (key: Key) =>
        this.holders.has(key) &&
        !((this.mayRefuse || this.duplicates.length > 0) && this.holders.get(key)?.isLost === true);
      if (outermost.some(isHeld)) this.faults.push('two holders ran side by side');
      for (const key of outermost) this.holders.set(key, lease);
      for (const scope of boundNow(place)) scope.hasLock = true;
      try {
        for (const part of parts) for (const key of keys) await this.count(key, part.place, streams);
        for (const part of parts) await this.body(part.body, part.place);
      } finally {
        for (const key of outermost) if (this.holders.get(key) === lease) this.holders.delete(key);
      }
    };
    // A limit of the manual: a transactional call commits by itself if it gets a query runner whose transaction is lost.
    const [root] = place.bound;
    const mayBeLost =
      this.sql.isPostgres &&
      root?.kind === 'runner' &&
      this.duplicates.some(({ around }) => around.includes(root));
    const from =
      isTransactional && mayBeLost && !isInTransactionalCall(place.bound) ? { ...place, bound: [] } : place;
    return this.scope(isTransactional ? 'transactional call' : 'plain call', from, (inner) =>
      locked(
        { place: isTransactional ? { ...inner, manager: undefined } : inner, body, run },
        keys.map((key) => `${key}:${this.book}`),
      ),
    );
  }

  private async scope(
    kind: Scope['kind'],
    place: Place,
    run: (inner: Place, scope: Scope) => Promise<void>,
  ): Promise<void> {
    const outer = boundNow(place);
    const scope: Scope = {
      kind,
      hasFailed: false,
      isOwnTransaction: !kind.endsWith('call') && outer.length === 0,
    };
    const bound = kind === 'plain call' ? outer : [...outer, scope];
    await run({ ...place, around: [...place.around, scope], bound }, scope)
      .catch((error: unknown) => {
        scope.hasFailed = true;
        throw error;
      })
      .finally(() => (scope.isOver = true));
  }

  /** Loses updates unless calls take turns, and read only what stays. */
  private async count(key: Key, place: Place, streams = false): Promise<void> {
    const book = `${key}:${this.book}`;
    const length = await this.countRows(place, this.sql.entries, book, streams);
    await this.write(place, (id) => this.sql.addEntry(book, id, length));
  }

  private async write(place: Place, sql: (id: number) => string): Promise<void> {
    const write = this.beginWrite(place);
    try {
      await place.application.query(sql(write.id), place.manager);
    } catch (error) {
      write.mayStay = isSentLate(error, place);
      throw error;
    }
    write.hasFailed = false;
  }

  private beginWrite(place: Place): Write {
    const write = { id: this.writes.length, place: { ...place, bound: boundNow(place) }, hasFailed: true };
    this.writes.push(write);
    return write;
  }

  private storedRows(): ReturnType<Application['rows']> {
    const { book } = this;
    return this.applications[0].rows(
      `SELECT book, id, number FROM ${this.sql.entries} WHERE book IN ('a:${book}', 'b:${book}')
       UNION ALL SELECT book, id, 0 FROM note_lines WHERE book = '${book}'
       UNION ALL SELECT book, id, 0 FROM ${this.sql.notes} WHERE book = '${book}'
       UNION ALL SELECT book, id, 0 FROM notes WHERE book = '${book}' ORDER BY number`,
    );
  }

  /**
   * After a refused query, PostgreSQL answers a COMMIT with a rollback, and the application's own transaction resolves. Such a
   * transaction counts as failed from here on. The log must tell of it, unless the same would happen without the library.
   */
  private async checkAborts(logged: number): Promise<void> {
    const suspects = new Set(
      this.duplicates
        .flatMap(({ around }) => around)
        .filter(({ isOwnTransaction, hasThrown }) => this.sql.isPostgres && isOwnTransaction && !hasThrown),
    );
    const stored = suspects.size === 0 ? [] : (await this.storedRows()).map((row) => Number(row['id']));
    let [mayLog, mustLog] = [0, 0];
    for (const scope of suspects) {
      const writes = this.writes.filter(({ place, hasFailed }) => !hasFailed && place.around.includes(scope));
      if (writes.some(({ id, place }) => place.bound.includes(scope) && stored.includes(id))) continue;
      const duplicates = this.duplicates.filter(({ around }) => around.includes(scope));
      if (writes.length > 0 && !duplicates.every(usesHandle)) mayLog += 1;
      // Some clients reject, such as postgres.js.
      if (scope.hasFailed) continue;
      const isOwnFault = duplicates.some(
        (place) => usesHandle(place) && (place.isParallel === true || place.bound.at(-1)?.hasThrown !== true),
      );
      scope.mayBeAborted = true;
      scope.hasFailed = writes.some(({ id, place }) => !stored.includes(id) && !isUndone(place.around));
      if (scope.hasFailed && !isOwnFault) mustLog += 1;
    }
    if (logged < mustLog) this.faults.push('a transaction has resolved, and was rolled back in silence');
    if (logged > mayLog) this.faults.push('a rollback was logged without cause');
  }

  private async check(): Promise<void> {
    const { book, faults } = this;
    // A hook of a call that has failed after its commit may still come.
    const writes = this.writes.filter(({ isUnchecked }) => isUnchecked !== true);
    const rows = await this.storedRows();
    for (const key of ['a', 'b']) {
      const numbers = rows
        .filter((row) => row['book'] === `${key}:${book}`)
        .map((row) => Number(row['number']));
      if (numbers.some((number, index) => number !== index)) faults.push(`${key} counted ${numbers.join()}`);
    }
    writes.forEach(({ id, place, hasFailed, mayStay }) => {
      const isStored = rows.some((row) => Number(row['id']) === id);
      if (isStored && ((hasFailed && mayStay !== true) || isUndone(place.bound)))
        faults.push(`write ${id} of a failed call is stored`);
      if (!isStored && !hasFailed && !isUndone(place.around)) faults.push(`write ${id} is lost`);
    });
    for (const { place, runs } of this.hooks) {
      if (runs > (isUndone(place.bound) ? 0 : 1)) faults.push('afterCommit ran after a rollback, or twice');
    }
  }
}
