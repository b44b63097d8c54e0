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
 * `read-periods.ts` says whether the transaction itself may have changed the row, and `loaded-values.ts` compares the columns.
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
import { mayHaveWritten, ReadPeriods, type ReadPeriod } from './read-periods.js';

/** A locked call's transaction, with its data source and a way to send SQL in it. `LockLink` implements this. */
interface CheckedLink {
  readonly transaction: Transaction;
  readonly source: DataSourceRecord;
  send(sql: string): Promise<unknown>;
}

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

/**
 * For each transaction that a locked method has begun, the check that keeps its `save()` calls from undoing another session's change. Such
 * a transaction is really a savepoint (`Level`) in the lock's transaction.
 */
const checks = new WeakMap<Level, StaleSaveCheck>();

/**
 * If a runner's queries run in a transaction that a locked method has begun, on MySQL or MariaDB, returns the check for that transaction's
 * `save()` calls. Otherwise returns undefined.
 */
export function staleSaveCheckOf(runner: Runner): StaleSaveCheck | undefined {
  if (!isJoined(runner) || runner.joinedTransaction.openSavepoints === 0) return undefined;
  const level = levelOf(handleRegistry.get(runner) ?? { transaction: runner.joinedTransaction });
  const scope = settingsChainOf(level).find(({ ownsSettings }) => ownsSettings);
  return scope && checks.get(scope);
}

/**
 * Creates a {@link StaleSaveCheck} for each transaction that one locked method begins on MySQL or MariaDB. Such a transaction normally has
 * REPEATABLE READ, but inside a locked method it becomes a savepoint under READ COMMITTED. There, `save()` can overwrite another session's
 * change, which the check detects.
 */
export class StaleSaveChecks {
  private periods: ReadPeriods | undefined;

  constructor(private readonly link: CheckedLink) {}

  /**
   * Called when the locked method has begun a transaction, which becomes a savepoint under READ COMMITTED. Starts checking its `save()`
   * calls for lost updates, if it would have had a stricter isolation level outside the locked method.
   *
   * @param scope - the savepoint that the transaction has become
   * @param isolation - a string if the method has named an isolation level
   * @param connection - the connection of `mysql2`
   */
  begin(scope: Level, isolation: unknown, connection: object): void {
    const { link } = this;
    const known = typeof isolation === 'string' ? isolation : knownIsolationOf(link.source);
    if (known !== undefined && !keepsSnapshot(known, 'mysql')) return;
    this.periods ??= ReadPeriods.of(link.transaction, connection);
    if (this.periods !== undefined) checks.set(scope, new StaleSaveCheck(link, this.periods));
  }

  /**
   * Called when the locked method takes a nested lock. Entities that were loaded before are no longer checked. Under that lock, the method
   * may read the row again, and then set the old value on purpose.
   */
  noteNestedLock(): void {
    this.periods?.endCurrent();
  }
}

/**
 * Rejects a `save()` that would overwrite another session's change with an old value. One instance checks one transaction that a locked
 * method has begun. The risk exists because that transaction runs as a savepoint under READ COMMITTED, instead of under REPEATABLE READ.
 */
export class StaleSaveCheck {
  private readonly loads = new WeakMap<object, LoadedValues>();
  /**
   * For each entity, the `ReadPeriod` in which it was loaded. A `ReadPeriod` lasts until the transaction's next write. So if the same
   * period is still current at the `save()`, only another session can have changed the row. Entities that were loaded without some of their
   * columns are not recorded.
   */
  private readonly loadedIn = new WeakMap<object, ReadPeriod>();

  constructor(
    private readonly link: CheckedLink,
    private readonly periods: ReadPeriods,
  ) {}

  /**
   * Runs a query that loads entities, and records when it began, so that a later `save()` can tell whether this transaction has written
   * since. TypeORM's load event calls {@link noteLoad} in the meantime.
   */
  async watchQuery<Answer extends { readonly entities: readonly object[] }>(
    builder: SelectBuilder,
    run: () => Promise<Answer>,
  ): Promise<Answer> {
    const period = this.periods.current;
    const mayUseCache = !isInsideLock();
    const response = await run();
    if (mayUseCache || !readsWholeRows(builder)) return response;
    for (const entity of response.entities) this.loadedIn.set(entity, period);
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
    // `save()` has just reloaded the row. If this transaction has written anything since it loaded the entity, it may have changed the row
    // itself, so the update is not checked. This is decided before the hooks finish, because their writes, such as an audit log, come after
    // the reload and must not turn the check off.
    const period = this.periods.current;
    if (entity === undefined || this.loadedIn.get(entity) !== period) return;
    if (this.staleColumnsOf(event).length === 0) return;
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
  private async rejectIfStale(event: UpdateEvent, period: ReadPeriod): Promise<void> {
    if (this.staleColumnsOf(event).length === 0) return;
    const isCertain = await this.isCertain(period).catch(() => false);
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
   * isolation level keeps a snapshot, and whether the transaction's reads may have written through a function or view. Other saves never
   * cause these queries.
   */
  private async isCertain(period: ReadPeriod): Promise<boolean> {
    const { link } = this;
    const { source, transaction } = link;
    const query = (sql: string): Promise<unknown> => transaction.sendFirst(() => link.send(sql));
    const isolation =
      knownIsolationOf(source) ?? (source.defaultIsolation = await query(ASK_ISOLATION.mysql));
    return keepsSnapshot(isolation, 'mysql') && !(await mayHaveWritten(period, transaction, query));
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
