/**
 * Refuses a `save()` that would undo the change of another session, on MySQL and MariaDB.
 *
 * `save()` reloads its row, and writes each column that differs from the entity. A transaction that names no level has REPEATABLE READ
 * there, so the reload shows the row as it was loaded, and the other session's change stays. But inside a locked call, that transaction
 * is **lowered**: it is a savepoint under READ COMMITTED.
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
import { ASK_ISOLATION, keepsSnapshot } from '../../../transactions/guards/isolation.js';
import type { Level } from '../../../transactions/state/level.js';
import { chainOf } from '../../../transactions/tenants/setting-values.js';
import { isInsideLock, type Transaction } from '../../../transactions/state/transaction.js';
import { isJoined, type DataSourceRecord } from '../internals/data-source-record.js';
import type { Column, EntityMetadata, Runner, SelectBuilder } from '../internals/private-members.js';
import { LoadedValues, readsWholeRows } from './loaded-values.js';
import { mayHaveWritten, ReadPeriods, type ReadPeriod } from './read-periods.js';

/** What the check needs of a locked call's link. */
interface CheckedLink {
  readonly transaction: Transaction;
  readonly source: DataSourceRecord;
  send(sql: string): Promise<unknown>;
}

/** The arguments of TypeORM's `broadcastBeforeUpdateEvent`. TypeORM awaits the `promises` before it writes. Only `save()` passes `reloaded`. */
export type UpdateEvent = [
  result: { readonly promises: unknown[] },
  metadata: EntityMetadata,
  entity?: object,
  reloaded?: object,
  written?: readonly Column[],
];

/** By the savepoints of lowered transactions. */
const checks = new WeakMap<Level, StaleSaveCheck>();

/** The check of the lowered transaction in which a runner's queries run, if any. */
export function staleSaveCheckOf(runner: Runner): StaleSaveCheck | undefined {
  if (!isJoined(runner) || runner.joinedTransaction.openSavepoints === 0) return undefined;
  const level = levelOf(handleRegistry.get(runner) ?? { transaction: runner.joinedTransaction });
  const scope = chainOf(level).find(({ ownsSettings }) => ownsSettings);
  return scope && checks.get(scope);
}

/** Gives each lowered transaction of one locked call its check. */
export class StaleSaveChecks {
  private periods: ReadPeriods | undefined;

  constructor(private readonly link: CheckedLink) {}

  /**
   * @param scope - the savepoint of a transaction that the method has just begun
   * @param isolation - a text if the method has named a level
   * @param connection - that of the driver
   */
  begin(scope: Level, isolation: unknown, connection: object): void {
    const { link } = this;
    const known = typeof isolation === 'string' ? isolation : knownIsolationOf(link.source);
    if (known !== undefined && !keepsSnapshot(known, 'mysql')) return;
    this.periods ??= ReadPeriods.of(link.transaction, connection);
    if (this.periods !== undefined) checks.set(scope, new StaleSaveCheck(link, this.periods));
  }

  /** Under a nested lock, the method may read the row again, and mean the value that it then sets. */
  noteNestedLock(): void {
    this.periods?.endCurrent();
  }
}

/** The check of one lowered transaction. */
export class StaleSaveCheck {
  private readonly loads = new WeakMap<object, LoadedValues>();
  /** For the entities that have all columns of their row: the period in which their query began. */
  private readonly loadedIn = new WeakMap<object, ReadPeriod>();

  constructor(
    private readonly link: CheckedLink,
    private readonly periods: ReadPeriods,
  ) {}

  /** Runs a query that makes entities. {@link noteLoad} is called meanwhile. */
  async watchQuery<Answer extends { readonly entities: readonly object[] }>(
    builder: SelectBuilder,
    run: () => Promise<Answer>,
  ): Promise<Answer> {
    const period = this.periods.current;
    const mayUseCache = !isInsideLock();
    const answer = await run();
    if (mayUseCache || !readsWholeRows(builder)) return answer;
    for (const entity of answer.entities) this.loadedIn.set(entity, period);
    return answer;
  }

  noteLoad(metadata: EntityMetadata, entities: readonly object[]): void {
    for (const entity of entities) this.loads.set(entity, new LoadedValues(metadata, entity));
  }

  /** Makes a suspect update wait for the verdict. All other updates go on at once. */
  checkUpdate(event: UpdateEvent): void {
    const [{ promises }, , entity] = event;
    // The row was reloaded in this period. A later write, such as that of an audit subscriber, can't explain its values.
    const period = this.periods.current;
    if (entity === undefined || this.loadedIn.get(entity) !== period) return;
    if (this.staleColumnsOf(event).length === 0) return;
    // The application's hooks come first, because a subscriber may take the newer value over.
    const judging = Promise.all(promises).then(() => this.judge(event, period));
    // TypeORM awaits nothing if the hook of a later entity throws at once.
    judging.catch(() => undefined);
    promises.push(judging);
  }

  private staleColumnsOf([, , entity, reloaded, written = []]: UpdateEvent): readonly Column[] {
    if (entity === undefined) return [];
    const row = reloaded && this.loads.get(reloaded);
    return (row && this.loads.get(entity)?.staleColumns(entity, row, written)) ?? [];
  }

  /** Fails the whole call, because a method that catches the error would succeed without its edit. */
  private async judge(event: UpdateEvent, period: ReadPeriod): Promise<void> {
    if (this.staleColumnsOf(event).length === 0) return;
    const isCertain = await this.isCertain(period).catch(() => false);
    // Parallel code may have changed the entity while the database was asked.
    const stale = this.staleColumnsOf(event);
    if (!isCertain || stale.length === 0) return;
    const { transaction } = this.link;
    const refusal = staleSave(event[1].name, stale, transaction.firstKey);
    transaction.fail(refusal);
    throw refusal;
  }

  /** Asks what the statements don't show. It asks only now, so that other calls send nothing for the check. */
  private async isCertain(period: ReadPeriod): Promise<boolean> {
    const { link } = this;
    const { source, transaction } = link;
    const ask = (sql: string): Promise<unknown> => transaction.sendFirst(() => link.send(sql));
    const isolation = knownIsolationOf(source) ?? (source.defaultIsolation = await ask(ASK_ISOLATION.mysql));
    return keepsSnapshot(isolation, 'mysql') && !(await mayHaveWritten(period, transaction, ask));
  }
}

/** The level of transactions that name none. Undefined until the database has been asked. */
function knownIsolationOf({ dataSource, defaultIsolation }: DataSourceRecord): unknown {
  return dataSource.options.isolationLevel ?? defaultIsolation;
}

function staleSave(
  entity: string,
  stale: readonly Column[],
  key: string | undefined,
): LockConfigurationError {
  const columns = stale.map(({ propertyPath }) => `${entity}.${propertyPath}`).join(', ');
  return new LockConfigurationError(
    `save() would undo what another session has written to ${columns} since the entity was loaded, so the locked call was rolled back. ` +
      `Use update() for only the columns that you change: manager.update(${entity}, id, { … }). Or keep the other writer out: ` +
      "load the entity with lock: { mode: 'pessimistic_write' }, or give that writer the same lock key. The cause is that a " +
      'locked call uses READ COMMITTED, where save() takes the newer value for a change of yours, and writes the old one back.',
    { key },
  );
}
