import {
  TransactionContext,
  wrap,
  type EntityProperty,
  type EntityManager,
  type EventArgs,
  type FlushEventArgs,
} from '@mikro-orm/core';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { holderAround, currentFrame, type CallNode } from '../../../core/tree/frames.js';
import { Latch } from '../../../core/tree/waits.js';
import type { Transaction } from '../../../transactions/transaction.js';
import { entitiesOf, isNew } from './entity-state.js';
import { HandOver, type WhenFree } from './hand-over.js';
import { OwnCollections } from './own-collections.js';
import { Refresh } from './refresh.js';
import { SavedEntity } from './saved-entity.js';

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
  private readonly ofCaller = new WeakSet<object>();
  /** Each entity that it has inserted, as it was before. Weak, because a method may insert any number and clear its identity map. */
  private readonly inserted = new WeakMap<object, SavedEntity>();
  private insertedRefs: WeakRef<object>[] = [];
  /** What the next flush of its caller would have deleted as orphans, when it began. */
  private orphans: readonly object[] = [];
  private isFlushing = false;
  private refresh: Refresh | undefined;
  private ownCollections: OwnCollections | undefined;
  private handOver: HandOver | undefined;

  /** @param whyAlone - why it has objects of its own, and what to do about that. Undefined if it has those of its caller. */
  constructor(
    private readonly caller: EntityManager,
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
    const isForbidden = this.state === 'undone' || (this.state === 'running' && this.whyAlone !== undefined);
    return isForbidden && this.ofCaller.has(entity) ? this : this.parent?.guardOf(entity);
  }

  /** @param entities - all that its caller has */
  begin(entities: readonly object[]): void {
    const { caller } = this;
    const isShared = this.whyAlone === undefined;
    const options = { cloneEventManager: true, disableContextResolution: true, disableTransactions: false };
    this.em = caller.fork({ ...options, clear: !isShared });
    this.em.getEventManager().registerSubscriber(this);
    this.handOver = new HandOver(this.em, caller);
    this.orphans = [...this.em.getUnitOfWork(false).getOrphanRemoveStack()];
    let router: EntityManager | undefined;
    for (const entity of entities) {
      const wrapped = wrap(entity, true);
      if (isShared || !isNew(entity)) this.ofCaller.add(entity);
      if (!isShared) continue;
      this.saved.set(entity, new SavedEntity(entity));
      // An entity loads its relations, and removes its orphans, through its entity manager. That must be the one of the running code.
      if (wrapped.__em) wrapped.__em = router ??= caller.fork({ ...options, useContext: true });
    }
  }

  /** Runs after the fence. */
  async beforeMethod(): Promise<void> {
    if (this.saved.size === 0) return;
    const { whole, partial } = (this.refresh = await this.readAgain(entitiesOf(this.em)));
    if (whole.size + partial.size > 0)
      this.ownCollections = new OwnCollections(this.em, whole, partial, (work) => this.around.quietly(work));
  }

  private async readAgain(entities: readonly object[]): Promise<Refresh> {
    const refresh = new Refresh(this.em, (entity) => this.isRemoved(entity));
    await refresh.run(entities, (work) => this.around.quietly(work));
    return refresh;
  }

  /** Whether the next flush of its caller, or of one further out, deletes an entity. */
  private isRemoved(entity: object): boolean {
    const home = this.saved.get(entity)?.status['__em'] as EntityManager | undefined;
    const removes = (em: EntityManager | undefined): boolean => {
      const unit = em?.getUnitOfWork(false);
      return (
        unit !== undefined && (unit.getRemoveStack().has(entity) || unit.getOrphanRemoveStack().has(entity))
      );
    };
    return removes(this.caller) || removes(home) || this.parent?.isRemoved(entity) === true;
  }

  noteUse(entity: object, { name }: EntityProperty): void {
    if (this.refresh !== undefined && !this.isFlushing) this.passUse(entity, name);
  }

  private passUse(entity: object, name: string): void {
    this.refresh?.noteUse(entity, name);
    this.parent?.passUse(entity, name);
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
    this.around.quietly(() => this.state === 'running' && this.refresh?.check());
    if (this.refusal !== undefined) throw this.refusal;
    this.isFlushing = true;
  }

  onFlush({ uow }: FlushEventArgs): void {
    if (!this.isRunningHere) return;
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
    this.around.quietly(() => this.refresh?.flushed());
    // A nested call flushes this entity manager before it begins. Its own flushes count only if it succeeds.
    if (em === this.em || this.around.current() === this)
      for (const changeSet of uow.getChangeSets()) this.handOver?.note(changeSet);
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
      const refresh = await this.readAgain([...new Set(collections.map(({ owner }) => owner))]);
      for (const { owner, property } of collections) refresh.noteUse(owner, property.name);
      this.around.quietly(() => refresh.end());
    }
    this.around.quietly(() => this.handOver?.check());
    if (this.refusal !== undefined) throw this.refusal;
  }

  /** Runs after the commit, or the release of its savepoint. */
  keep(whenFree: WhenFree): void {
    const { caller, refresh, handOver, parent } = this;
    refresh?.end();
    for (const [entity, { status }] of this.saved)
      wrap(entity, true).__em = (status['__em'] as EntityManager | undefined) ?? caller;
    // The call has deleted them, or has found them a new owner.
    for (const entity of this.orphans) caller.getUnitOfWork(false).getOrphanRemoveStack().delete(entity);
    if (handOver !== undefined && parent?.state === 'running') parent.handOver?.include(handOver);
    if (!caller.global || caller.config.get('allowGlobalContext'))
      handOver?.run(refresh?.gone ?? [], whenFree);
  }

  /** Runs after the rollback, when the method has ended. */
  undo(): void {
    // Its late work finds none of the caller's entities there.
    this.em?.getUnitOfWork(false).clear();
    this.ownCollections?.putBack();
    for (const ref of this.insertedRefs) this.inserted.get(ref.deref() ?? ref)?.restore();
    for (const [entity, saved] of this.saved) {
      const wasDeleted = saved.status['__managed'] === true && !wrap(entity, true).__managed;
      saved.restore();
      // `em.transactional()` takes a deleted entity out of the entity manager around it at the flush.
      if (wasDeleted)
        (saved.status['__em'] as EntityManager | undefined)
          ?.getUnitOfWork(false)
          .getIdentityMap()
          .store(entity);
    }
  }

  end(state: 'kept' | 'undone'): void {
    this.state = state;
    this.saved.clear();
    this.insertedRefs = [];
    this.refresh = this.ownCollections = this.handOver = undefined;
    for (const work of this.afterEnd.splice(0)) work();
    this.ended.set();
  }
}
