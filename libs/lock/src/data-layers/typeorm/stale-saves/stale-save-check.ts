/**
 * Rejects a `save()` that would undo the change of another session, on MySQL and MariaDB.
 *
 * `save()` reloads its row, and writes each column that differs from the entity. On these databases, a transaction that names no isolation
 * level has REPEATABLE READ. So the reload shows the row as it was first loaded, and the other session's change stays. But inside a locked
 * call, that transaction is **lowered**: it becomes a savepoint under READ COMMITTED. That can cause a lost update:
 *
 *     the method loads an item       stock 10
 *     a sale without the key         stock 9
 *     the method saves a new price   the reload shows 9, and the entity has 10, so save() would write 10
 *
 * The check never changes what is written. It fails the call if only another session can explain the difference, and does nothing in doubt.
 * `loaded-values.ts` compares the columns. `read-periods.ts` says whether the transaction has written since the load, and if it has,
 * `written-row-probe.ts` asks the database whether it has written this row.
 */
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { handleRegistry, levelOf } from '../../../transactions/handle-registry.js';
import { ASK_ISOLATION, keepsSnapshot } from '../../../transactions/guards/isolation-levels.js';
import type { Level } from '../../../transactions/state/transaction-level.js';
import { settingsChainOf } from '../../../transactions/tenants/setting-values.js';
import { isInsideLock, type Transaction } from '../../../transactions/state/transaction.js';
import { isJoined, type DataSourceRecord } from '../internals/data-source-record.js';
import type { Column, EntityMetadata, Runner, SelectBuilder } from '../internals/private-members.js';
import { LoadedValues, readsWholeRows } from './loaded-values.js';
import { mayHaveWritten, ReadPeriods, type Moment, type ReadPeriod } from './read-periods.js';
import { isUnwritten, type ProbeConnections } from './written-row-probe.js';

/** A locked call's transaction, with its data source and ways to send SQL in it and beside it. `LockLink` implements this. */
interface CheckedLink {
  readonly transaction: Transaction;
  readonly source: DataSourceRecord;
  send(sql: string): Promise<unknown>;
  readUnlocked(select: string): ReturnType<ProbeConnections['readUnlocked']>;
}

/** The transaction's connection of `mysql2`. */
export type MysqlConnection = Pick<ProbeConnections, 'escape'>;

/**
 * The arguments of TypeORM's `broadcastBeforeUpdateEvent`. TypeORM awaits `result.promises` before it writes. Only `save()` passes
 * `reloaded`.
 */
export type UpdateEvent = [
  result: { readonly promises: unknown[] },
  metadata: EntityMetadata,
  entity?: object,
  reloaded?: object,
  written?: readonly Column[],
];

/** The check of each lowered transaction, by the savepoint that the transaction has become. */
const checks = new WeakMap<Level, StaleSaveCheck>();

/** Returns the check of the lowered transaction in which a runner's queries run, if there is one. */
export function staleSaveCheckOf(runner: Runner): StaleSaveCheck | undefined {
  if (!isJoined(runner) || runner.joinedTransaction.openSavepoints === 0) return undefined;
  const level = levelOf(handleRegistry.get(runner) ?? { transaction: runner.joinedTransaction });
  const scope = settingsChainOf(level).find(({ ownsSettings }) => ownsSettings);
  return scope && checks.get(scope);
}

/** Creates a {@link StaleSaveCheck} for each lowered transaction of one locked method. */
export class StaleSaveChecks {
  private periods: ReadPeriods | undefined;

  constructor(private readonly link: CheckedLink) {}

  /**
   * Called when the locked method has begun a transaction. Starts checking its `save()` calls if it would
   * have had a stricter isolation level outside the locked method.
   *
   * @param scope - the savepoint that the transaction has become
   * @param isolation - a string if the method has named an isolation level
   */
  begin(scope: Level, isolation: unknown, connection: MysqlConnection): void {
    const { link } = this;
    const known = typeof isolation === 'string' ? isolation : knownIsolationOf(link.source);
    if (known !== undefined && !keepsSnapshot(known, 'mysql')) return;
    this.periods ??= ReadPeriods.of(link.transaction, connection);
    if (this.periods !== undefined) checks.set(scope, new StaleSaveCheck(link, this.periods, connection));
  }

  /**
   * Called when the locked method takes a nested lock. Entities that were loaded before are no longer checked. Under that lock, the method
   * may read the row again, and then set the old value on purpose.
   */
  noteNestedLock(): void {
    this.periods?.endStretch();
  }
}

/** Checks the `save()` calls of one lowered transaction. */
export class StaleSaveCheck {
  private readonly loads = new WeakMap<object, LoadedValues>();
  /** When each entity was loaded. Entities that were loaded without some of their columns are not recorded. */
  private readonly loadedAt = new WeakMap<object, Moment>();
  /** The entities that `save()` has updated. Their rows are locked, so the probe could tell nothing about them. */
  private readonly saved = new WeakSet<object>();
  /** The probe runs only once, because a method that has changed one loaded row by itself may have changed thousands. */
  private hasProbed = false;

  constructor(
    private readonly link: CheckedLink,
    private readonly periods: ReadPeriods,
    private readonly connection: MysqlConnection,
  ) {}

  /**
   * Runs a query that loads entities, and records when it began, so that a later `save()` can tell whether this transaction has written
   * since. TypeORM's load event calls {@link noteLoad} in the meantime.
   */
  async watchQuery<Answer extends { readonly entities: readonly object[] }>(
    builder: SelectBuilder,
    run: () => Promise<Answer>,
  ): Promise<Answer> {
    const { now } = this.periods;
    const mayUseCache = !isInsideLock();
    const response = await run();
    if (mayUseCache || !readsWholeRows(builder)) return response;
    for (const entity of response.entities) this.loadedAt.set(entity, now);
    return response;
  }

  noteLoad(metadata: EntityMetadata, entities: readonly object[]): void {
    for (const entity of entities) this.loads.set(entity, new LoadedValues(metadata, entity));
  }

  /**
   * Called before TypeORM writes an update. If the update seems to overwrite a newer value with the loaded one, TypeORM must first await
   * {@link rejectIfStale}. Any other update goes on at once.
   */
  checkUpdate(event: UpdateEvent): void {
    const [{ promises }, , entity] = event;
    if (entity === undefined) return;
    // `save()` has just reloaded the row. What the transaction has sent since the load is decided before the hooks finish, because their
    // writes, such as an audit log, come after the reload.
    const [loaded, now] = [this.loadedAt.get(entity), this.periods.now];
    const wasSaved = this.saved.has(entity);
    this.saved.add(entity);
    if (loaded?.stretch !== now.stretch) return;
    const period = loaded.period === now.period ? now.period : undefined;
    if ((period === undefined && wasSaved) || this.staleColumnsOf(event).length === 0) return;
    // The application's hooks run first, because a subscriber may copy the newer value into the entity.
    const checking = Promise.all(promises).then(() => this.rejectIfStale(event, period));
    // If the hook of a later entity throws synchronously, TypeORM never awaits this promise. Its rejection would then be unhandled.
    checking.catch(() => undefined);
    promises.push(checking);
  }

  private staleColumnsOf([, , entity, reloaded, written = []]: UpdateEvent): readonly Column[] {
    if (entity === undefined) return [];
    const row = reloaded && this.loads.get(reloaded);
    return (row && this.loads.get(entity)?.staleColumns(entity, row, written)) ?? [];
  }

  /**
   * Fails the whole locked call if the update would certainly undo another session's change. Throwing is not enough, because a method that
   * catches the error would then succeed without its edit.
   */
  private async rejectIfStale(event: UpdateEvent, period: ReadPeriod | undefined): Promise<void> {
    if (this.staleColumnsOf(event).length === 0) return;
    const isCertain = await this.isCertain(event, period).catch(() => false);
    // Looks again for columns that the save would reset to an old value. Parallel code may have changed the entity while `isCertain` was
    // querying the database.
    const stale = this.staleColumnsOf(event);
    if (!isCertain || stale.length === 0) return;
    const { transaction } = this.link;
    const refusal = staleSaveError(event[1].name, stale, transaction.firstKey);
    transaction.fail(refusal);
    throw refusal;
  }

  /**
   * Confirms that a suspicious `save()` would really undo another session's change. This asks the database two things: whether its default
   * isolation level keeps a snapshot, and whether the transaction may have changed the row itself. Other saves never cause these queries.
   *
   * @param period - the reads since the load, or undefined if the transaction has also written since
   */
  private async isCertain(event: UpdateEvent, period: ReadPeriod | undefined): Promise<boolean> {
    const { link, connection } = this;
    const { source, transaction } = link;
    const query = (sql: string): Promise<unknown> => transaction.sendFirst(() => link.send(sql));
    const isolation =
      knownIsolationOf(source) ?? (source.defaultIsolation = await query(ASK_ISOLATION.mysql));
    if (!keepsSnapshot(isolation, 'mysql')) return false;
    if (period !== undefined && !(await mayHaveWritten(period, transaction, query))) return true;
    const [loaded, stale] = [event[2] && this.loads.get(event[2]), this.staleColumnsOf(event)];
    if (this.hasProbed || loaded === undefined || stale.length === 0) return false;
    this.hasProbed = true;
    return isUnwritten(loaded, stale, {
      query,
      readUnlocked: (select) => link.readUnlocked(select),
      escape: (date) => connection.escape(date),
    });
  }
}

/**
 * Returns the data source's default isolation level, if it is known without a query: from the options, or from an earlier query. Otherwise
 * returns undefined.
 */
function knownIsolationOf({ dataSource, defaultIsolation }: DataSourceRecord): unknown {
  return dataSource.options.isolationLevel ?? defaultIsolation;
}

function staleSaveError(
  entity: string,
  stale: readonly Column[],
  key: string | undefined,
): LockConfigurationError {
  const columns = stale.map(({ propertyPath }) => `${entity}.${propertyPath}`).join(', ');
  return new LockConfigurationError(
    `save() would undo what another session has written to ${columns} since the entity was loaded, so the locked call was rolled back. ` +
      `Use update() for only the columns that you change: manager.update(${entity}, id, { … }). Or keep the other writer out: ` +
      "load the entity with lock: { mode: 'pessimistic_write' }, give that writer the same lock key, or map the row in the resources of typeormLock(). The cause is that a " +
      'locked call uses READ COMMITTED, where save() takes the newer value for a change of yours, and writes the old one back.',
    { key },
  );
}
