/**
 * Tracks the entities of one call with `transaction: true`, so that its commit passes them to the caller, and its rollback restores the
 * caller's entities. `shared-entities.ts` has the rules.
 */
import { TransactionContext, type EntityManager, type EventArgs, type FlushEventArgs } from '@mikro-orm/core';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { holderAround, currentFrame, type CallNode } from '../../../core/call-tree/frames.js';
import { Latch } from '../../../utils/promises.js';
import type { Transaction } from '../../../transactions/state/transaction.js';
import { isManaged, managerOf, setManager } from '../private-members.js';
import { CheckedRows } from './optimistic-lock-versions.js';
import { dataOf, differences, isNew, keysOf, setStored, storedValuesOf } from './entity-state.js';
import { HandOver, type WhenFree } from './entity-hand-over.js';
import { forgetRestored, guardIncomplete } from './refresh/outdated-value-guard.js';
import { OwnCollections } from './refresh/per-call-collections.js';
import { EntityRefresh } from './refresh/entity-refresh.js';
import { SavedEntity, SavedProperty } from './entity-snapshot.js';

/** Gives the entity tracker of a single locked call (`CallEntities`) access to state that all locked calls of one ORM share. */
export interface CallSurroundings {
  /** Returns the innermost call with `transaction: true` that encloses the running code. Calls that have already succeeded are skipped. */
  current(): CallEntities | undefined;
  /** Runs work with change tracking off, so that the library's own changes to entities aren't mistaken for the application's. */
  quietly<T>(work: () => T): T;
}

/**
 * Tracks the entities of one call with `transaction: true`. It is an event subscriber of the call's entity manager, and thereby also of the
 * entity managers of nested calls. A call ends in one of two states:
 *
 *     running ──┬──► kept: the caller gets the entities that the call has loaded and created
 *               └──► undone: the caller's entities are as they were before the call
 */
export class CallEntities {
  state: 'running' | 'kept' | 'undone' = 'running';
  readonly ended = new Latch<void>();
  /** The locked call whose entities this object tracks. */
  readonly node: CallNode | undefined = holderAround(currentFrame());
  /** The call's own entity manager, a fork of the caller's. It is set by {@link begin}. */
  em!: EntityManager;
  /** The transaction that the call runs in. */
  transaction: Transaction | undefined;
  /** The entities that the call shares with its caller, each with the state that a rollback restores. */
  readonly saved = new Map<object, SavedEntity>();
  /** The error that the call's next flush throws. It is set when the call has changed an entity that it must not change. */
  refusal: Error | undefined;
  /** Callbacks that run when the call has ended, before the calls and flushes that wait for its entities go on. */
  readonly afterEnd: (() => void)[] = [];
  /**
   * The entities that this locked call must not change. Either they were loaded before the lock and not read again, so they may be
   * outdated, or the call has been rolled back.
   */
  private forbidden: WeakSet<object> | undefined;
  /**
   * Entity properties that a parallel transaction has changed, on objects that this locked call uses too. The call's flushes leave those
   * changes out, because the parallel transaction may have locked the rows.
   */
  private readonly ofOthers: SavedProperty[] = [];
  private leftOut: readonly SavedProperty[] = [];
  /**
   * Each entity that the call has inserted, with its state before the insert, for a rollback. The map is weak, because a method may insert
   * any number of entities and clear its identity map.
   */
  private readonly inserted = new WeakMap<object, SavedEntity>();
  private insertedRefs: WeakRef<object>[] = [];
  /** The entities that the caller's entity manager had scheduled for orphan removal when the call began. */
  private orphans: readonly object[] = [];
  private isFlushing = false;
  private refresh: EntityRefresh | undefined;
  private ownCollections: OwnCollections | undefined;
  private checkedRows: CheckedRows | undefined;
  private handOver: HandOver | undefined;

  /**
   * Creates the entity tracker for one locked call. `caller` is the entity manager of the code that has called the locked method.
   *
   * @param whyAlone - set if the method must start with an empty identity map, and may not change the entities of `caller`. The text says
   *   why, and goes into the error for such a change. Undefined if the method shares those entities.
   */
  constructor(
    readonly caller: EntityManager,
    readonly parent: CallEntities | undefined,
    readonly whyAlone: string | undefined,
    private readonly around: CallSurroundings,
  ) {}

  /** Whether this call is `other`, or was started inside `other`. */
  isInside(other: CallEntities): boolean {
    return this === other || this.parent?.isInside(other) === true;
  }

  /**
   * Checks whether the running locked call, or one that encloses it, is forbidden to change this entity, for example because the entity may
   * be outdated. Returns that call, or undefined if the entity may be changed.
   */
  guardOf(entity: object): CallEntities | undefined {
    return this.state !== 'kept' && this.forbidden?.has(entity) === true
      ? this
      : this.parent?.guardOf(entity);
  }

  /**
   * Forks the entity manager for the locked method, and saves the state of the entities that the method shares with its caller, so that a
   * rollback can restore them.
   *
   * @param entities - all entities of the caller's entity manager
   * @param strangers - the entities among the method's arguments that the caller's entity manager doesn't have
   */
  begin(entities: readonly object[], strangers: readonly object[]): void {
    const { caller } = this;
    const isShared = this.whyAlone === undefined;
    const options = { cloneEventManager: true, disableContextResolution: true, disableTransactions: false };
    // The entities are saved before the fork, because the fork makes itself the entity manager of each new entity that has a primary key.
    for (const entity of isShared ? entities : []) this.saved.set(entity, new SavedEntity(entity));
    this.em = caller.fork({ ...options, clear: !isShared });
    this.em.getEventManager().registerSubscriber(this);
    this.handOver = new HandOver(this.em, caller, (entity) => this.saved.has(entity));
    this.orphans = [...this.em.getUnitOfWork(false).getOrphanRemoveStack()];
    let router: EntityManager | undefined;
    if (!isShared) this.checkedRows = new CheckedRows(entities);
    this.forbid(isShared ? strangers : [...entities.filter((entity) => !isNew(entity)), ...strangers]);
    for (const entity of this.saved.keys()) {
      // An entity loads its relations and removes its orphans through the entity manager that it is attached to. This entity is shared by
      // the locked method and the code that has called it, and each has its own entity manager. So the entity is attached to a fork with
      // `useContext`, which forwards to the entity manager of whichever code is running.
      if (managerOf(entity)) setManager(entity, (router ??= caller.fork({ ...options, useContext: true })));
    }
  }

  private forbid(entities: Iterable<object>): void {
    for (const entity of entities) (this.forbidden ??= new WeakSet()).add(entity);
  }

  /**
   * Refreshes the entities that were loaded before the lock, so that the locked method sees what other writers have stored since. It runs
   * inside the transaction, after the fencing token is written and just before the method.
   */
  async beforeMethod(): Promise<void> {
    if (this.saved.size === 0) return;
    const { items } = (this.refresh = this.newRefresh());
    await this.refresh.run([...this.saved.keys()]);
    this.afterEnd.push(...guardIncomplete(items.incomplete, () => this.isRunningHere && !this.isFlushing));
    if (items.isChosen.size > 0)
      this.ownCollections = new OwnCollections(this.em, items.isChosen, (work) => this.around.quietly(work));
  }

  private newRefresh(): EntityRefresh {
    return new EntityRefresh(
      this.em,
      (entity) => this.isRemoved(entity),
      (work) => this.around.quietly(work),
    );
  }

  /**
   * Whether code outside the locked method has scheduled this entity for deletion. This checks the entity manager that the method was
   * called from, and the one that the entity had before the call. It does the same for each enclosing locked call.
   */
  private isRemoved(entity: object): boolean {
    const home = this.saved.get(entity)?.state.manager;
    const removes = (em: EntityManager | undefined): boolean => {
      const unit = em?.getUnitOfWork(false);
      return (
        unit !== undefined && (unit.getRemoveStack().has(entity) || unit.getOrphanRemoveStack().has(entity))
      );
    };
    return removes(this.caller) || removes(home) || this.parent?.isRemoved(entity) === true;
  }

  /**
   * Whether a parallel query has overwritten a property of this locked call's entity with an outdated value. There are two such cases:
   *
   * - The query has undone a change that the call has made.
   * - The call has refreshed the property after taking the lock, and the query has brought the older value back.
   *
   * @param before - the property as it was before that query
   */
  isSetBack(before: SavedProperty): boolean {
    const { entity, property } = before;
    const saved = this.saved.get(entity)?.get(property);
    if (saved === undefined || before.isEmpty || saved.equals(before)) return false;
    return (
      !this.hasRead(before) ||
      differences(this.em, entity, saved.stored, storedValuesOf(entity), [...keysOf(property)]).length === 0
    );
  }

  private hasRead(value: SavedProperty): boolean {
    return (
      this.refresh?.overtaken
        .get(value.entity)
        ?.some((each) => each.property === value.property && each.equals(value)) === true
    );
  }

  /**
   * Records that parallel code has changed a property while this locked call runs, so that the call's rollback doesn't undo that change.
   *
   * @param before - the property as it was before the change
   */
  keepBeside(before: SavedProperty, by: 'query' | 'transaction' | 'task'): void {
    const { entity, property } = before;
    const keys = [...keysOf(property)];
    // The locked call has refreshed this property, and a parallel query has now read another value for it. Nothing tells which value is
    // newer, so the locked method is forbidden to change the property.
    if (
      by === 'query' &&
      this.hasRead(before) &&
      differences(this.em, entity, before.stored, storedValuesOf(entity), keys).length > 0
    )
      this.refresh?.outdated.freeze(entity, 'readBeside', keys);
    const isUntouched = this.saved.get(entity)?.get(property)?.equals(before) === true;
    if (isUntouched) this.refresh?.outdated.accept(before);
    if (by === 'transaction' && isUntouched) this.ofOthers.push(new SavedProperty(entity, property));
    this.saved.get(entity)?.keep(before, by === 'query');
  }

  private leaveOut(changes: readonly SavedProperty[]): void {
    for (const { entity, property, stored } of this.leftOut) setStored(entity, property, stored);
    this.leftOut = changes.filter((each) => !each.hasChanged);
    for (const { entity, property } of this.leftOut) setStored(entity, property, dataOf(this.em, entity));
  }

  /**
   * Detects a new MikroORM context inside the locked method, such as that of `@CreateRequestContext()`.
   *
   * @throws {LockConfigurationError} the method has replaced the entity manager of its transaction with one that has no transaction.
   */
  onInit({ em }: EventArgs<object>): void {
    if (em === this.em || em !== TransactionContext.getEntityManager(em.name) || em.isInTransaction()) return;
    if (this.around.current() !== this || this.state !== 'running') return;
    throw new LockConfigurationError(
      'A method with transaction: true has a new context, whose entities are outside its transaction and would not be flushed. ' +
        'Put @CreateRequestContext() above the lock, or leave it out. Run work that must be outside with outsideLocks().',
    );
  }

  beforeFlush(): void {
    if (this.around.current()?.isInside(this) !== true) return;
    this.around.quietly(() => this.state === 'running' && this.refresh?.outdated.check());
    if (this.refusal !== undefined) throw this.refusal;
    this.around.quietly(() => this.leaveOut(this.ofOthers));
    this.isFlushing = true;
  }

  onFlush({ uow }: FlushEventArgs): void {
    if (!this.isRunningHere) return;
    this.checkedRows?.check(uow.getChangeSets());
    for (const { type, entity } of uow.getChangeSets()) {
      if (String(type) !== 'create' || this.saved.has(entity) || this.inserted.has(entity)) continue;
      this.inserted.set(
        entity,
        this.around.quietly(() => new SavedEntity(entity)),
      );
      this.insertedRefs.push(new WeakRef(entity));
    }
  }

  afterFlush({ em, uow }: FlushEventArgs): void {
    if (!this.isRunningHere) return;
    this.isFlushing = false;
    this.around.quietly(() => (this.leaveOut([]), this.refresh?.outdated.accept()));
    // Records the flushed changes, so that the locked method's caller gets them after the commit. Flushes of a nested locked call's entity
    // manager are skipped, because that call may still be rolled back. A flush of `this.em` is always recorded, even if a nested call has
    // triggered it.
    if (em === this.em || this.around.current() === this)
      for (const changeSet of uow.getChangeSets()) this.handOver?.recordChange(changeSet);
  }

  private get isRunningHere(): boolean {
    return this.state === 'running' && this.around.current()?.isInside(this) === true;
  }

  /**
   * Runs between the locked call's last flush and its commit, and checks that the commit loses no change to an entity.
   *
   * Before that, it restores and refreshes any collections that `OwnCollections` has temporarily replaced for the locked method.
   *
   * @throws {LockConfigurationError} the commit would lose a change.
   */
  async beforeCommit(): Promise<void> {
    const collections = this.around.quietly(() => this.ownCollections?.putBack() ?? []);
    if (collections.length > 0) {
      const refresh = this.newRefresh();
      await refresh.run([...new Set(collections.map(({ owner }) => owner))]);
      this.around.quietly(() => refresh.end());
    }
    this.around.quietly(() => this.handOver?.check());
    if (this.refusal !== undefined) throw this.refusal;
  }

  /**
   * Passes the entities that the locked method has loaded or created to its caller's entity manager. It runs once the method's writes are
   * kept: after the commit, or after the release of the method's savepoint.
   */
  keep(whenFree: WhenFree): void {
    const { caller, refresh, handOver, parent } = this;
    refresh?.end();
    for (const [entity, { state }] of this.saved) setManager(entity, state.manager ?? caller);
    // The locked method's caller may have scheduled orphans for removal. The method's flush has already deleted them, or given them a new
    // owner, so the caller's next flush must not delete them. Both stacks are cleared of them, because `computeChangeSets()` also puts
    // orphans into the remove stack.
    const unit = caller.getUnitOfWork(false);
    for (const stack of [unit.getOrphanRemoveStack(), unit.getRemoveStack()])
      for (const entity of this.orphans) stack.delete(entity);
    if (handOver !== undefined && parent?.state === 'running') parent.handOver?.include(handOver);
    if (!caller.global || caller.config.get('allowGlobalContext'))
      handOver?.run(refresh?.gone ?? [], whenFree);
  }

  /** Restores the caller's entities to their state before the call. It runs after the rollback, when the method has ended. */
  undo(): void {
    // The call's identity map is cleared, so that work that outlives the call finds none of the caller's entities there.
    this.em?.getUnitOfWork(false).clear();
    this.ownCollections?.putBack();
    for (const entity of this.insertedRefs.flatMap((ref) => ref.deref() ?? [])) {
      this.inserted.get(entity)?.restore();
      // The insert of this entity was rolled back, but the application may persist the entity again. So the entity is attached to the
      // entity manager of the locked method's caller. In the method's own entity manager, which never flushes again, the entity's orphans
      // would never be removed.
      if (managerOf(entity) && !this.caller.global) setManager(entity, this.caller);
    }
    for (const [entity, saved] of this.saved) {
      const wasDeleted = saved.state.wasManaged && !isManaged(entity);
      saved.restore();
      forgetRestored(entity);
      // An entity whose deletion was rolled back returns to the caller's identity map. A flush inside `em.transactional()` has removed it
      // from there.
      if (wasDeleted) saved.state.manager?.getUnitOfWork(false).getIdentityMap().store(entity);
    }
  }

  end(state: 'kept' | 'undone'): void {
    this.state = state;
    if (state === 'undone') this.forbid(this.saved.keys());
    this.saved.clear();
    this.ofOthers.length = 0;
    this.leftOut = [];
    this.insertedRefs = [];
    this.refresh = this.ownCollections = this.handOver = undefined;
    for (const work of this.afterEnd.splice(0)) work();
    this.ended.set();
  }
}
