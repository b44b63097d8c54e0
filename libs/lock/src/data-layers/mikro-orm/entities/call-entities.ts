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

/** What a call needs of the calls around it. */
export interface CallSurroundings {
  /** The innermost call around the running code that has not succeeded yet. */
  current(): CallEntities | undefined;
  /** Runs the library's own changes of entities, which count as those of no call and no task. */
  quietly<T>(work: () => T): T;
}

/**
 * The entities of one call with `transaction: true`. It is a subscriber of its own entity manager, and so of those of its nested calls.
 *
 *     running ──┬──► kept: its caller has what it has loaded and created
 *               └──► undone: the entities of its caller are as they were
 */
export class CallEntities {
  state: 'running' | 'kept' | 'undone' = 'running';
  readonly ended = new Latch<void>();
  /** The locked call. */
  readonly node: CallNode | undefined = holderAround(currentFrame());
  /** Set by {@link begin}. */
  em!: EntityManager;
  /** The transaction that it runs in. */
  transaction: Transaction | undefined;
  /** The entities that it shares with its caller, as a rollback leaves them. */
  readonly saved = new Map<object, SavedEntity>();
  /** The error of its next flush, because it has changed an entity that it must not change. */
  refusal: Error | undefined;
  /** Runs when it has ended, before any waiter goes on. */
  readonly afterEnd: (() => void)[] = [];
  /** The entities from before the lock that its code must not change. */
  private forbidden: WeakSet<object> | undefined;
  /** What parallel transactions have changed. Its flushes leave that out, because those transactions may have locked the rows. */
  private readonly ofOthers: SavedProperty[] = [];
  private leftOut: readonly SavedProperty[] = [];
  /** Each entity that it has inserted, as it was before. Weak, because a method may insert any number and clear its identity map. */
  private readonly inserted = new WeakMap<object, SavedEntity>();
  private insertedRefs: WeakRef<object>[] = [];
  /** What the next flush of its caller would have deleted as orphans, when it began. */
  private orphans: readonly object[] = [];
  private isFlushing = false;
  private refresh: EntityRefresh | undefined;
  private ownCollections: OwnCollections | undefined;
  private checkedRows: CheckedRows | undefined;
  private handOver: HandOver | undefined;

  /** @param whyAlone - why it has objects of its own, and what to do about that. Undefined if it has those of its caller. */
  constructor(
    readonly caller: EntityManager,
    readonly parent: CallEntities | undefined,
    readonly whyAlone: string | undefined,
    private readonly around: CallSurroundings,
  ) {}

  /** Whether it is that call, or was started inside it. */
  isInside(other: CallEntities): boolean {
    return this === other || this.parent?.isInside(other) === true;
  }

  /** The call, this one or one around it, that forbids its code to change an entity. */
  guardOf(entity: object): CallEntities | undefined {
    return this.state !== 'kept' && this.forbidden?.has(entity) === true
      ? this
      : this.parent?.guardOf(entity);
  }

  /**
   * @param entities - all that its caller has
   * @param strangers - other entities among its arguments
   */
  begin(entities: readonly object[], strangers: readonly object[]): void {
    const { caller } = this;
    const isShared = this.whyAlone === undefined;
    const options = { cloneEventManager: true, disableContextResolution: true, disableTransactions: false };
    // Before the fork, which makes itself the manager of each new entity that has its key.
    for (const entity of isShared ? entities : []) this.saved.set(entity, new SavedEntity(entity));
    this.em = caller.fork({ ...options, clear: !isShared });
    this.em.getEventManager().registerSubscriber(this);
    this.handOver = new HandOver(this.em, caller, (entity) => this.saved.has(entity));
    this.orphans = [...this.em.getUnitOfWork(false).getOrphanRemoveStack()];
    let router: EntityManager | undefined;
    if (!isShared) this.checkedRows = new CheckedRows(entities);
    this.forbid(isShared ? strangers : [...entities.filter((entity) => !isNew(entity)), ...strangers]);
    for (const entity of this.saved.keys()) {
      // An entity loads its relations, and removes its orphans, through its entity manager. That must be the one of the running code.
      if (managerOf(entity)) setManager(entity, (router ??= caller.fork({ ...options, useContext: true })));
    }
  }

  private forbid(entities: Iterable<object>): void {
    for (const entity of entities) (this.forbidden ??= new WeakSet()).add(entity);
  }

  /** Runs after the fence. */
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

  /** Whether the next flush of its caller, or of one further out, deletes an entity. */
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

  /** Whether a query beside the call has taken back what the call had written, or what it had read after its fence. */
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

  /** Keeps what code beside the call has done to a property since `before`, also after a rollback. */
  keepBeside(before: SavedProperty, by: 'query' | 'transaction' | 'task'): void {
    const { entity, property } = before;
    const keys = [...keysOf(property)];
    // Nothing tells which of the two reads is the newer one.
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

  /** @throws {LockConfigurationError} the method has put another entity manager in place of that of its transaction. */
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
    // A nested call flushes this entity manager before it begins. Its own flushes count only if it succeeds.
    if (em === this.em || this.around.current() === this)
      for (const changeSet of uow.getChangeSets()) this.handOver?.recordChange(changeSet);
  }

  private get isRunningHere(): boolean {
    return this.state === 'running' && this.around.current()?.isInside(this) === true;
  }

  /**
   * Runs after the last flush, inside the transaction.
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

  /** Runs after the commit, or the release of its savepoint. */
  keep(whenFree: WhenFree): void {
    const { caller, refresh, handOver, parent } = this;
    refresh?.end();
    for (const [entity, { state }] of this.saved) setManager(entity, state.manager ?? caller);
    // The call has deleted them, or has found them a new owner. `computeChangeSets()` puts orphans on the second stack.
    const unit = caller.getUnitOfWork(false);
    for (const stack of [unit.getOrphanRemoveStack(), unit.getRemoveStack()])
      for (const entity of this.orphans) stack.delete(entity);
    if (handOver !== undefined && parent?.state === 'running') parent.handOver?.include(handOver);
    if (!caller.global || caller.config.get('allowGlobalContext'))
      handOver?.run(refresh?.gone ?? [], whenFree);
  }

  /** Runs after the rollback, when the method has ended. */
  undo(): void {
    // Its late work finds none of the caller's entities there.
    this.em?.getUnitOfWork(false).clear();
    this.ownCollections?.putBack();
    for (const entity of this.insertedRefs.flatMap((ref) => ref.deref() ?? [])) {
      this.inserted.get(entity)?.restore();
      // The caller may store the entity after all, and its orphans must then go to an entity manager that still flushes.
      if (managerOf(entity) && !this.caller.global) setManager(entity, this.caller);
    }
    for (const [entity, saved] of this.saved) {
      const wasDeleted = saved.state.wasManaged && !isManaged(entity);
      saved.restore();
      forgetRestored(entity);
      // `em.transactional()` takes a deleted entity out of the entity manager around it at the flush.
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
