/**
 * Lets a method with `transaction: true` use the same entity objects as the code that calls it, as `em.transactional()` does. MikroORM's
 * collections, cascades and `===` need one object per row. Three rules make the sharing safe:
 *
 * 1. **Before the method runs, the entities are updated with what other writers have stored** (`refresh/`).
 * 2. **A rollback undoes the method's changes to the entities** (`entity-snapshot.ts`). Otherwise the next flush would store those changes
 * without a lock. Changes by parallel code are kept (`property-use-tracker.ts`, and {@link SharedEntities.settle}).
 * 3. **Only one locked call at a time uses the entities** (`wait-for-entities.ts`). Other locked calls and flushes wait, because they would
 * store the first call's changes.
 *
 * Where sharing would do harm, the method runs **alone**: it begins with an empty identity map, and may not change the calling code's
 * entities. {@link ALONE} lists those cases.
 *
 * In both cases, the calling code afterwards gets the entities that the method has loaded or created (`entity-hand-over.ts`).
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import {
  TransactionContext,
  Utils,
  type EntityManager,
  type EntityProperty,
  type FlushEventArgs,
} from '@mikro-orm/core';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import type { JoinedFailures } from '../../../transactions/guards/joined-query-failures.js';
import type { Transaction } from '../../../transactions/state/transaction.js';
import { metaOf, nameOf, slotOf } from '../private-members.js';
import { reportUses } from './property-use-tracker.js';
import { CallEntities, type CallSurroundings } from './call-entities.js';
import {
  changesOf,
  entitiesOf,
  flushed,
  isCollection,
  isGlobal,
  isLoaded,
  isNew,
  propertyOf,
  targetsOf,
} from './entity-state.js';
import { trackWaitingFlush } from './flush-tracker.js';
import { checkReplaced } from './refresh/outdated-value-guard.js';
import { SavedEntity, SavedProperty } from './entity-snapshot.js';
import { waitForCall, waitForFlushes } from './wait-for-entities.js';

/**
 * Texts for the error that is thrown if a locked method changes an entity that was loaded before the lock and not refreshed. Each text says
 * why the entity wasn't refreshed, and what to do.
 */
const ALONE = {
  global:
    'the global entity manager has it, which all requests share. Pass its id, or run the caller in a request context',
  snapshot:
    'its transaction has read before the lock, and MySQL and MariaDB could read it again only by locking all loaded rows. ' +
    'Pass its id, or take the lock before the transaction reads',
  busy: 'a parallel call, transaction or flush uses the entities of this request, and may be waiting for this call. Pass its id, or await one call after the other',
} as const;

const STRANGER =
  "its caller's entity manager doesn't have it, as after em.clear() or in a new request context. Pass its id";

/** An already open transaction in which a locked call runs as a savepoint. */
export interface JoinedTransaction {
  readonly transaction: Transaction;
  /**
   * Whether the locked call's reads must lock their rows in order to see current data. That is needed on MySQL and MariaDB if the
   * transaction took its snapshot before the lock was acquired. A plain read would then miss the previous holder's writes.
   */
  readonly locksReads: boolean;
  readonly failures: JoinedFailures | undefined;
}

/** A record that code has accessed an entity's property. It has the state before the access, so that a change can be detected later. */
interface Use {
  readonly before: SavedProperty;
  readonly wasLoaded: boolean;
  readonly isInTransaction: boolean;
  isEdit: boolean;
}

/**
 * Tracks the running transactional calls of one ORM, and the entities that each call uses. As an event subscriber, it makes a flush wait
 * while a parallel call uses the same entities.
 */
export class SharedEntities implements CallSurroundings {
  private readonly calls = new AsyncLocalStorage<CallEntities | undefined>();
  /** For each entity, the locked calls that share it with the code that has called them. The list may include calls that have ended. */
  private readonly users = slotOf<readonly CallEntities[]>();
  /** Number of running calls that share entities. While it is 0, no flush has to wait. */
  private sharing = 0;
  /**
   * The entity properties that were accessed recently, and that {@link settle} has yet to check for changes. `usesBy` is the locked call
   * that made all these accesses, or undefined if they were made outside any locked call.
   */
  private readonly uses = new Map<object, Map<EntityProperty, Use>>();
  private usesBy: CallEntities | undefined;
  private isQuiet = false;

  current(): CallEntities | undefined {
    let call = this.calls.getStore();
    while (call?.state === 'kept') call = call.parent;
    return call;
  }

  /** Runs work outside the async context of all locked calls, so that its changes to entities belong to none of them. */
  leave<T>(work: () => T): T {
    return this.calls.run(undefined, work);
  }

  /**
   * Runs a call with `transaction: true`. Afterwards, it keeps the call's changes to entities, or undoes them if the call was rolled back.
   *
   * @param work - begins the call's transaction or savepoint, runs the method, and commits or rolls back
   */
  async run<T>(
    caller: EntityManager,
    joined: JoinedTransaction | undefined,
    args: readonly unknown[],
    work: (call: CallEntities) => Promise<T>,
  ): Promise<T> {
    const call = await this.admit(caller, joined);
    let isKept = false;
    try {
      const result = await this.calls.run(call, async () => {
        // Inside an open transaction, the caller's changes are flushed first, because the locked call must see them.
        if (joined !== undefined && this.holderOf(membersOf(caller), call) === undefined)
          await flushBefore(call, joined);
        this.begin(call, caller, args);
        return work(call);
      });
      isKept = true;
      return result;
    } finally {
      // The changes to entities are also kept if the call fails after its commit, as when a subscriber throws.
      this.end(call, isKept || (joined === undefined && call.transaction?.isCommitted === true));
    }
  }

  /**
   * Creates the entity tracker for a new locked call. If the new call is to share the entities of `caller`, it first waits until no
   * parallel locked call uses them. It waits even for a call with another lock key, because both would change the same objects.
   *
   * Ordinary queries don't wait like this. {@link settle} handles their changes.
   */
  private async admit(caller: EntityManager, joined: JoinedTransaction | undefined): Promise<CallEntities> {
    const parent = this.current();
    const alone = (why: string): CallEntities => new CallEntities(caller, parent, why, this);
    if (caller.global || membersOf(caller).some(isGlobal)) return alone(ALONE.global);
    if (joined?.locksReads === true && parent?.transaction !== joined.transaction)
      return alone(ALONE.snapshot);
    for (;;) {
      const holder = this.holderOf(membersOf(caller), parent);
      if (holder === undefined) break;
      if (!(await waitForCall(holder, 'call', caller))) return alone(ALONE.busy);
    }
    const entities = this.quietly(() => entitiesFrom(caller));
    // The entities may have uncommitted values, if an earlier locked call has used them in another transaction that is still open. Waiting
    // for that transaction could deadlock on its row locks. So the new call starts with an empty identity map instead of these entities.
    const isKeptBy = ({ transaction }: CallEntities): boolean =>
      transaction?.isOpen === true && transaction !== joined?.transaction;
    if (entities.some((entity) => this.users.get(entity)?.some(isKeptBy))) return alone(ALONE.busy);
    const call = new CallEntities(caller, parent, undefined, this);
    if (entities.length === 0) return call;
    this.sharing += 1;
    call.afterEnd.push(() => (this.sharing -= 1));
    this.claim(call, entities);
    if (await waitForFlushes(caller, entities, joined !== undefined)) return call;
    call.end('kept');
    return alone(ALONE.busy);
  }

  private claim(call: CallEntities, entities: readonly object[]): void {
    const only = [call];
    for (const entity of entities) {
      const users = this.users.get(entity);
      if (users?.includes(call) === true) continue;
      const others = users?.filter((each) => each.state === 'running');
      this.users.set(entity, others?.length ? [...others, call] : only);
    }
  }

  /** Finds a running call that uses one of these entities, other than `call` and the calls that enclose it. */
  private holderOf(entities: Iterable<object>, call: CallEntities | undefined): CallEntities | undefined {
    for (const entity of this.sharing === 0 ? [] : entities)
      for (const user of this.users.get(entity) ?? []) if (isBeside(user, call)) return user;
    return undefined;
  }

  private begin(call: CallEntities, caller: EntityManager, args: readonly unknown[]): void {
    this.quietly(() => {
      const entities = entitiesFrom(caller);
      if (call.whyAlone === undefined) this.claim(call, entities);
      const strangers = strangersAmong(args, caller, entities);
      call.begin(entities, strangers);
      for (const entity of [...entities, ...strangers]) reportUses(entity, this.recordUse);
    });
  }

  /**
   * Ends a locked call. Its changes to entities are kept if `isKept` is true, and are undone otherwise. Kept changes stay even if the
   * application later rolls back an enclosing transaction, as is usual in MikroORM.
   */
  private end(call: CallEntities, isKept: boolean): void {
    const whenFree = (entities: readonly object[], work: () => void): void => {
      const holder = this.holderOf(entities, call);
      if (holder === undefined) work();
      else holder.afterEnd.push(() => whenFree(entities, work));
    };
    this.quietly(() => {
      const entities = [...call.saved.keys()];
      // If an enclosing locked call was rolled back, that rollback has already restored the entities, so nothing is left to keep or undo.
      const isOrphan = call.parent?.state === 'undone';
      try {
        if (!isOrphan && isKept) call.keep(whenFree);
        else if (!isOrphan) call.undo();
        // After a rollback, the library must still notice if work that the method didn't await changes the entities. So the getters and
        // setters that track changes are installed again: MikroORM may have replaced them while it loaded an entity.
        if (!isKept) for (const entity of entities) reportUses(entity, this.recordUse);
      } finally {
        call.end(isKept ? 'kept' : 'undone');
      }
    });
  }

  /**
   * Makes a flush wait until no parallel locked call uses the entities of the flushing entity manager.
   *
   * @throws {LockConfigurationError} the flush and such a call may be deadlocked. Or code has changed an old object value, such as JSON,
   *   that a locked call has since replaced in its entity, so the flush would miss that change.
   */
  beforeFlush({ em, uow }: FlushEventArgs): Promise<void> | undefined {
    checkReplaced(em.getUnitOfWork(false).getIdentityMap());
    return this.sharing === 0 ? undefined : trackWaitingFlush(uow, this.waitToFlush(em));
  }

  afterFlush({ uow }: FlushEventArgs): void {
    for (const { type, entity } of uow.getChangeSets())
      if (!flushed.has(entity)) flushed.set(entity, String(type) === 'create' ? 'inserted' : 'updated');
  }

  private async waitToFlush(em: EntityManager): Promise<void> {
    for (;;) {
      const holder = this.holderOf(membersOf(em), this.current());
      if (holder === undefined) return;
      if (await waitForCall(holder, 'flush', em)) continue;
      throw new LockConfigurationError(
        `A flush was refused, because it would store the changes of ${holder.node?.label ?? 'a locked call'} outside its transaction. ` +
          'That call uses the same entities, and waits for the code that flushes. Await one after the other, or give each ' +
          'a request context of its own.',
      );
    }
  }

  quietly<T>(work: () => T): T {
    if (this.isQuiet) return work();
    this.isQuiet = true;
    try {
      this.settle();
      return work();
    } finally {
      this.isQuiet = false;
    }
  }

  private readonly settleNow = (): void => this.quietly(() => undefined);

  /**
   * Called before each access to a tracked property. It saves the property's state if the running code must not change the entity, or if a
   * parallel locked call uses the entity. {@link settle} later looks for a change.
   */
  private readonly recordUse = (entity: object, property: EntityProperty, isEdit: boolean): void => {
    if (this.isQuiet) return;
    const call = this.current();
    if (this.uses.size > 0 && this.usesBy !== call) this.settleNow();
    const isFree =
      call?.guardOf(entity) === undefined &&
      this.users.get(entity)?.some((user) => isBeside(user, call)) !== true;
    if (isFree) return;
    if (this.uses.size === 0) queueMicrotask(this.settleNow);
    this.usesBy = call;
    const uses = this.uses.get(entity) ?? new Map<EntityProperty, Use>();
    this.isQuiet = true;
    try {
      const use = uses.get(property) ?? {
        before: new SavedProperty(entity, property),
        wasLoaded: isLoaded(entity),
        isInTransaction: TransactionContext.currentTransactionContext() !== undefined,
        isEdit,
      };
      use.isEdit ||= isEdit;
      this.uses.set(entity, uses.set(property, use));
    } finally {
      this.isQuiet = false;
    }
  };

  /**
   * Finds out which of the recently accessed entity properties have changed, and keeps or undoes each change, depending on who made it.
   * This runs before other code uses an entity, and at the latest in the next microtask.
   *
   * | who made the change                                             | outcome                                                    |
   * | --------------------------------------------------------------- | ---------------------------------------------------------- |
   * | a locked call that doesn't share the entity, or was rolled back | undone, and that call's next flush throws                  |
   * | a query, in parallel to a locked call that uses the entity      | kept, unless it reverts what that call has written or read |
   * | other code, in parallel to such a call                          | kept, even if that call is rolled back                     |
   */
  private settle(): void {
    const { usesBy: call } = this;
    for (const [entity, uses] of this.uses) {
      const guard = call?.guardOf(entity);
      const holders = this.users.get(entity)?.filter((user) => isBeside(user, call)) ?? [];
      if (
        [...uses.values()].some(({ wasLoaded }) => !wasLoaded) &&
        isLoaded(entity) &&
        guard?.state !== 'undone'
      ) {
        for (const { saved } of holders) if (saved.has(entity)) saved.set(entity, new SavedEntity(entity));
        reportUses(entity, this.recordUse);
        continue;
      }
      for (const { before, isEdit, isInTransaction } of uses.values()) {
        const isRead = before.wasSynced;
        if (!isRead && !before.hasChanged) continue;
        if (guard !== undefined && (!isRead || guard.state === 'undone')) {
          if (!isRead && isMeant(guard.em, before, isEdit)) guard.refusal ??= refusalOf(guard, before);
          before.restore();
          continue;
        }
        // Decides whether the property was set by a query or by an assignment. A query usually also updates the entity's snapshot, which
        // `isRead` detects. But `em.refresh()` may just discard an unflushed change, and leave the snapshot as it is. So a property that is
        // back at its stored value is attributed to a query, too.
        const isQuery = isRead || (holders.length > 0 && isAsStored(holders[0].caller, before));
        // A query has changed a property of an entity that a parallel locked call (`holder`) is using. The change is undone in two cases:
        // - The query has brought back an outdated value.
        // - The query comes from a locked call that must not change the entity (`guard`), and has overwritten a loaded value. The new value
        //   may be uncommitted data that is rolled back later.
        const isHarmful = (holder: CallEntities): boolean =>
          guard === undefined ? holder.isSetBack(before) : !before.isEmpty;
        if (isQuery && holders.some(isHarmful)) before.restore();
        else
          for (const holder of holders)
            holder.keepBeside(before, isQuery ? 'query' : isInTransaction ? 'transaction' : 'task');
      }
    }
    this.uses.clear();
    this.usesBy = undefined;
  }
}

/**
 * Flushes an entity manager's pending changes before a locked call begins its savepoint, so that the call sees them.
 *
 * This flush runs directly in the enclosing transaction. If it fails, PostgreSQL aborts that transaction, even if the application catches
 * the error. So the failure is recorded on the transaction.
 */
function flushBefore({ caller, node }: CallEntities, { failures }: JoinedTransaction): Promise<void> {
  return caller.flush().catch((error: unknown) => {
    const label = node?.label ?? 'a locked call';
    failures?.noteFailure(error, { label, statement: { reads: [], writes: 'unknown' } });
    throw error;
  });
}

/** Whether `user` is a running call that is parallel to `call`: it is neither `call` itself, nor a call that encloses `call`. */
function isBeside(user: CallEntities, call: CallEntities | undefined): boolean {
  return user.state === 'running' && call?.isInside(user) !== true;
}

/**
 * Whether a property has no unflushed change: it has its stored value, or it is a clean collection, such as one that a joined query has
 * made.
 */
function isAsStored(em: EntityManager, { entity, property: { name } }: SavedProperty): boolean {
  const value: unknown = Reflect.get(entity, name);
  return isCollection(value) ? !value.isDirty() : !changesOf(em, entity).includes(name);
}

/**
 * Whether the application has changed a property on purpose. For a collection, that means a call such as `add()`, and not MikroORM's own
 * update of a relation's other side. For any other property, it means that a flush would write it.
 */
function isMeant(em: EntityManager, { entity, property }: SavedProperty, isEdit: boolean): boolean {
  if (!isCollection(Reflect.get(entity, property.name))) return changesOf(em, entity).includes(property.name);
  return isEdit;
}

function refusalOf(
  { whyAlone, state, transaction }: CallEntities,
  { entity, property }: SavedProperty,
): Error | undefined {
  if (state === 'undone') return transaction?.refusal();
  return new LockConfigurationError(
    `The locked method has changed ${metaOf(entity).className}.${property.name} of an entity from before the lock, so ` +
      `nothing was stored. That entity was not read again, because ${whyAlone ?? STRANGER}.`,
  );
}

/**
 * Returns the loaded entities among a locked method's arguments that belong to this ORM, but not to the caller's entity manager. The method
 * must not change them, because no flush would store the changes.
 */
function strangersAmong(
  args: readonly unknown[],
  caller: EntityManager,
  own: readonly object[],
): readonly object[] {
  const given = args
    .flat()
    .filter((arg): arg is object => Utils.isEntity(arg) && isLoaded(arg) && !isNew(arg))
    .filter((entity) => caller.getMetadata().find(nameOf(metaOf(entity))) === metaOf(entity));
  const known = new Set(given.length === 0 ? [] : own);
  return given.filter((entity) => !known.has(entity));
}

/** Returns the entities in an entity manager's identity map, and those that are persisted but not flushed yet. */
function membersOf(em: EntityManager): readonly object[] {
  return [...entitiesOf(em), ...em.getUnitOfWork(false).getPersistStack()];
}

/**
 * Returns all entities that a flush of this entity manager would visit: the managed and persisted ones, and the new ones that their
 * relations lead to.
 */
function entitiesFrom(em: EntityManager): readonly object[] {
  const entities = entitiesOf(em);
  const added = new Set<object>();
  const add = (entity: object): unknown => added.has(entity) || (added.add(entity), entities.push(entity));
  em.getUnitOfWork(false).getPersistStack().forEach(add);
  // The loop also visits the entities that it adds.
  for (const entity of entities)
    for (const { name } of metaOf(entity).relations)
      for (const other of targetsOf(entity, name)) if (isNew(other) || hasDateKey(other)) add(other);
  return added.size === 0 ? entities : [...new Set(entities)];
}

/**
 * Whether an entity's primary key contains a `Date`. MikroORM 7 can drop such an entity from its identity map when it loads a row that
 * refers to the entity.
 */
function hasDateKey(entity: object): boolean {
  return metaOf(entity).primaryKeys.some((name) => propertyOf(entity, name)?.runtimeType === 'Date');
}
