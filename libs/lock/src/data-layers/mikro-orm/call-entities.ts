import { isDeepStrictEqual } from 'node:util';
import { Collection, Utils, wrap, type EntityManager, type FlushEventArgs } from '@mikro-orm/core';
import { LockConfigurationError } from '../../contracts/lock-error.js';

/**
 * The entities of one locked call. Its entity manager begins empty, so that each read goes to the database. Afterwards its caller gets
 * them, as after `em.transactional()`.
 */
export class CallEntities {
  readonly em: EntityManager;
  isRunning = true;
  private readonly deleted: object[] = [];
  private hasWritten = false;
  /** The entities that were read before any transactional call, as they were at the start of this one. */
  private readonly older: ReadonlyMap<object, object>;

  constructor(private readonly caller: EntityManager) {
    this.em = caller.fork({ cloneEventManager: true, disableTransactions: false });
    const subscribers = [...caller.getEventManager().getSubscribers()];
    const isNested = subscribers.some((each) => each instanceof CallEntities && each.isRunning);
    // All requests share the global entity manager, so its changes may be those of another.
    const older = isNested || caller.global ? [] : entitiesOf(caller);
    this.older = new Map(older.map((entity) => [entity, this.dataOf(entity)]));
    // Forks copy their subscribers, so this also hears of nested transactions.
    this.em.getEventManager().registerSubscriber(this);
  }

  afterFlush({ uow }: FlushEventArgs): void {
    const changes = uow.getChangeSets();
    this.hasWritten ||= changes.length + uow.getCollectionUpdates().length > 0;
    for (const { type, entity } of changes) if (type.startsWith('delete')) this.deleted.push(entity);
  }

  /** @throws {LockConfigurationError} the method has changed an entity that is older than its lock. */
  refuseOlderChanges(): void {
    for (const [entity, data] of this.older) {
      if (isDeepStrictEqual(this.dataOf(entity), data)) continue;
      // Otherwise a call beside this one has stored it.
      if (!this.isDirty(entity) && counterpartOf(entity, this.em) !== entity) continue;
      throw new LockConfigurationError(
        `A ${entity.constructor.name} that was read before the lock has changed during the locked call. It may lack what the last ` +
          'holder has written, so nothing was stored. Pass its id, and read it inside the locked method.',
      );
    }
  }

  /** Gives the caller the entities that it lacks, and the new values of those that it has and has not changed. */
  handOver(): void {
    const { caller } = this;
    const unit = caller.getUnitOfWork(false);
    for (const entity of this.deleted) unit.unsetIdentity(counterpartOf(entity, caller) ?? entity);
    const pairs = entitiesOf(this.em).map((entity) => [entity, counterpartOf(entity, caller)] as const);
    for (const [entity, own] of pairs)
      if (own === undefined && !caller.global) unit.merge(entity, new Set([entity]));
    for (const [entity, own] of pairs)
      if (own !== undefined && own !== entity && wrap(entity).isInitialized() && !this.isDirty(own))
        this.copy(entity);
  }

  /** Reads the loaded collections of the caller again, because it may count them inside its own lock. */
  async reloadCollections(): Promise<void> {
    const { caller } = this;
    const ofCall = new Set(entitiesOf(this.em));
    for (const entity of this.hasWritten ? entitiesOf(caller).filter((each) => !ofCall.has(each)) : []) {
      for (const { name } of wrap(entity, true).__meta.relations) {
        const value: unknown = Reflect.get(entity, name);
        if (value instanceof Collection && value.isInitialized() && !value.isDirty())
          await caller.populate(entity, [name], { refresh: true });
      }
    }
  }

  private copy(entity: object): void {
    const { __meta: meta, __originalEntityData: original, __schema: schema } = wrap(entity, true);
    const { versionProperty } = meta as { readonly versionProperty?: string };
    const version = versionProperty && { [versionProperty]: Reflect.get(entity, versionProperty) as unknown };
    const options = { schema, merge: true, refresh: true, convertCustomTypes: true, recomputeSnapshot: true };
    this.caller
      .getEntityFactory()
      .create(meta.class, { ...original, ...this.dataOf(entity), ...version }, options);
  }

  private dataOf(entity: object): object {
    return this.em.getComparator().prepareEntity(entity);
  }

  private isDirty(entity: object): boolean {
    const { __meta: meta, __originalEntityData: original } = wrap(entity, true);
    return (
      original !== undefined && !this.em.getComparator().matching(nameOf(meta), original, this.dataOf(entity))
    );
  }
}

function entitiesOf(em: EntityManager): object[] {
  return em.getUnitOfWork(false).getIdentityMap().values();
}

/** The object that an entity manager has for the same row. */
function counterpartOf(entity: object, em: EntityManager): object | undefined {
  const wrapped = wrap(entity, true);
  return em
    .getUnitOfWork(false)
    .getById(nameOf(wrapped.__meta), wrapped.getPrimaryKey(), wrapped.__schema, true);
}

/** MikroORM 6 finds an entity by the name of its class, and 7 by the class. */
function nameOf(meta: { readonly className: string; readonly class: unknown }): string {
  return (HAS_CLASS_KEYS ? meta.class : meta.className) as string;
}

const HAS_CLASS_KEYS = Number.parseInt(Utils.getORMVersion(), 10) >= 7;
