import type { AsyncLocalStorage } from 'node:async_hooks';
import {
  TransactionContext,
  wrap,
  type EventArgs,
  type EntityManager,
  type FlushEventArgs,
} from '@mikro-orm/core';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { refuseClash, type EntityCopies } from './entity-copies.js';
import {
  changesOf,
  dataOf,
  differences,
  entitiesOf,
  markStored,
  ownersOf,
  rowOf,
  rowsOf,
  type Data,
} from './entity-state.js';
import type { Flushed } from './hand-over.js';

/**
 * The entities of one locked call. Its entity manager begins empty, so that each read goes to the database. As a subscriber of that, it
 * notes what the call flushes.
 */
export class CallEntities implements Flushed {
  readonly em: EntityManager;
  isRunning = true;
  readonly written = new Map<object, readonly string[]>();
  readonly deleted: object[] = [];
  readonly writtenTypes = new Set<string>();
  /** What its nested calls and transactions have flushed. That may have been rolled back since. */
  private readonly nested = { written: new Set<object>(), deleted: [] as object[] };
  /** The entities that were read before any transactional call, as they were at the start of this one. */
  private readonly older: ReadonlyMap<object, Data>;

  /** @param calls - has the transactional call around the running code */
  constructor(
    private readonly caller: EntityManager,
    copies: EntityCopies,
    private readonly calls: AsyncLocalStorage<CallEntities | undefined>,
  ) {
    this.em = caller.fork({ cloneEventManager: true, disableTransactions: false });
    const isNested = calls.getStore()?.isRunning === true;
    const older = isNested ? [] : entitiesOf(caller).flatMap((entity) => copies.withCopies(entity));
    this.older = new Map(older.map((entity) => [entity, dataOf(caller, entity)]));
    // Forks copy their subscribers.
    this.em.getEventManager().registerSubscriber(this);
  }

  /** @throws {LockConfigurationError} the method has put another entity manager in place of that of its transaction. */
  onInit({ em }: EventArgs<object>): void {
    if (em === this.em || em !== TransactionContext.getEntityManager(em.name) || em.isInTransaction()) return;
    if (this.calls.getStore() !== this || !this.isRunning) return;
    throw new LockConfigurationError(
      'A method with transaction: true has a new context, whose entities are outside its transaction and would not be flushed. ' +
        'Put @CreateRequestContext() above the lock, or leave it out. Run work that must be outside with outsideLocks().',
    );
  }

  afterFlush({ em, uow }: FlushEventArgs): void {
    for (const { owner, property } of uow.getCollectionUpdates())
      this.writtenTypes
        .add(wrap(owner, true).__meta.root.className)
        .add(property.targetMeta?.root.className ?? '');
    for (const { type, entity, payload, meta } of uow.getChangeSets()) {
      this.writtenTypes.add(meta.root.className);
      if (type.startsWith('delete')) (em === this.em ? this : this.nested).deleted.push(entity);
      else if (em !== this.em) this.nested.written.add(entity);
      else
        this.written.set(entity, [
          ...(this.written.get(entity) ?? []),
          ...ownersOf(entity, Object.keys(payload)),
        ]);
    }
  }

  /**
   * Runs after the last flush, inside the transaction.
   *
   * @throws {LockConfigurationError} the method has changed an entity of its caller in a way that would lose an update.
   */
  async check(): Promise<void> {
    const { caller, em } = this;
    this.refuseOlderChanges();
    const ofCaller = rowsOf(caller);
    for (const [entity, names] of this.written) {
      const own = ofCaller.get(rowOf(entity));
      if (own !== undefined && own !== entity) refuseClash(own, names, changesOf(caller, own));
    }
    for (const entity of this.nested.deleted.filter((each) => ofCaller.has(rowOf(each)))) {
      const { __meta: meta, __schema: schema } = wrap(entity, true);
      if ((await em.count(meta.class, entity, { schema, filters: false })) === 0) this.deleted.push(entity);
    }
  }

  private refuseOlderChanges(): void {
    const { caller } = this;
    let refused: object | undefined;
    for (const [entity, before] of this.older) {
      const changes = differences(entity, before, dataOf(caller, entity));
      if (changes.length === 0) continue;
      const isFlushed = this.written.has(entity) || this.nested.written.has(entity);
      // Otherwise a call beside this one has stored it.
      if (!isFlushed && !changesOf(caller, entity).some((name) => changes.includes(name))) continue;
      refused = entity;
      // No later flush of the caller may store it, and no later read may get it.
      markStored(caller, entity, changes);
      caller.getUnitOfWork(false).getIdentityMap().delete(entity);
    }
    if (refused === undefined) return;
    throw new LockConfigurationError(
      `A ${refused.constructor.name} that was read before the lock has changed during the locked call. It may lack what the last ` +
        'holder has written, so nothing was stored. Pass its id, and read it inside the locked method.',
    );
  }
}
