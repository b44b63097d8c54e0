import {
  Reference,
  Utils,
  wrap,
  type Collection,
  type EntityManager,
  type FlushEventArgs,
} from '@mikro-orm/core';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { refuseClash, type EntityCopies } from './entity-copies.js';
import {
  changesOf,
  collectionsOf,
  dataOf,
  differences,
  entitiesOf,
  loadedOf,
  markStored,
  ownersOf,
  rowOf,
  type Data,
} from './entity-state.js';

/**
 * The entities of one locked call. Its entity manager begins empty, so that each read goes to the database. Afterwards its caller gets
 * them, as after `em.transactional()`.
 */
export class CallEntities {
  readonly em: EntityManager;
  isRunning = true;
  /** The properties that its flushes have written, per entity. */
  private readonly written = new Map<object, readonly string[]>();
  private readonly deleted: object[] = [];
  private hasWritten = false;
  /** The entities that were read before any transactional call, as they were at the start of this one. */
  private readonly older: ReadonlyMap<object, Data>;

  /** @param isNested - whether the caller is a transactional call, too */
  constructor(
    private readonly caller: EntityManager,
    private readonly copies: EntityCopies,
    isNested: boolean,
  ) {
    this.em = caller.fork({ cloneEventManager: true, disableTransactions: false });
    const older = isNested ? [] : [...entitiesOf(caller), ...copies.of(caller).map(({ copy }) => copy)];
    this.older = new Map(older.map((entity) => [entity, dataOf(caller, entity)]));
    // Forks copy their subscribers, so this also hears of nested transactions.
    this.em.getEventManager().registerSubscriber(this);
  }

  afterFlush({ uow }: FlushEventArgs): void {
    const changes = uow.getChangeSets();
    this.hasWritten ||= changes.length + uow.getCollectionUpdates().length > 0;
    for (const { type, entity, payload } of changes) {
      this.written.set(entity, [
        ...(this.written.get(entity) ?? []),
        ...ownersOf(entity, Object.keys(payload)),
      ]);
      if (type.startsWith('delete')) this.deleted.push(entity);
    }
  }

  /** @throws {LockConfigurationError} the method has changed an entity of its caller in a way that would lose an update. */
  refuseLosses(): void {
    const { caller } = this;
    for (const [entity, before] of this.older) {
      const changes = differences(entity, before, dataOf(caller, entity));
      // What is neither, a call beside this one has stored.
      const isOurs =
        this.written.has(entity) || changesOf(caller, entity).some((name) => changes.includes(name));
      if (changes.length === 0 || !isOurs) continue;
      // Otherwise a later flush of the caller would store it.
      markStored(caller, entity, changes);
      caller.getUnitOfWork(false).unsetIdentity(entity);
      throw new LockConfigurationError(
        `A ${entity.constructor.name} that was read before the lock has changed during the locked call. It may lack what the last ` +
          'holder has written, so nothing was stored. Pass its id, and read it inside the locked method.',
      );
    }
    const ofCaller = this.rowsOfCaller();
    for (const [entity, names] of this.written) {
      const own = ofCaller.get(rowOf(entity));
      if (own !== undefined && own !== entity) refuseClash(own, names, changesOf(caller, own));
    }
  }

  /** Gives the caller the entities that it lacks, and the new values of those that it has. */
  handOver(result: unknown): void {
    const { caller, copies } = this;
    if (caller.global && !caller.config.get('allowGlobalContext')) return;
    const unit = caller.getUnitOfWork(false);
    const ofCaller = this.rowsOfCaller();
    for (const entity of this.deleted) unit.unsetIdentity(ofCaller.get(rowOf(entity)) ?? entity);
    // The method may have cleared its identity map after a flush.
    const kept = [...this.written.keys()].filter(
      (entity) => ofCaller.has(rowOf(entity)) && !this.deleted.includes(entity),
    );
    const all = [...new Set([...kept, ...entitiesOf(this.em)])].map((copy) => ({
      copy,
      own: ofCaller.get(rowOf(copy)) ?? copy,
    }));
    for (const { copy, own } of all) if (own === copy) unit.merge(copy, new Set([copy]));
    const pairs = all.filter(({ copy, own }) => own !== copy && wrap(copy).isInitialized());
    for (const { copy, own } of pairs) this.update(own, copy, ofCaller);
    if (typeof result !== 'object') return;
    copies.add(caller, [
      ...copies.of(this.em),
      ...pairs.map((pair) => ({ ...pair, agreed: dataOf(caller, pair.copy) })),
    ]);
  }

  /** The loaded collections of the caller that the call may have changed. Ask before {@link handOver}. */
  staleCollections(): readonly Collection<object>[] {
    return this.hasWritten
      ? entitiesOf(this.caller)
          .flatMap(collectionsOf)
          .filter((each) => !each.isDirty())
      : [];
  }

  private rowsOfCaller(): ReadonlyMap<string, object> {
    return new Map(entitiesOf(this.caller).map((entity) => [rowOf(entity), entity]));
  }

  /** Gives the caller's object the values of the method's, except those that the caller has changed. */
  private update(own: object, copy: object, ofCaller: ReadonlyMap<string, object>): void {
    const { caller } = this;
    const { __meta: meta, __schema: schema } = wrap(copy, true);
    const isReference = !wrap(own).isInitialized();
    const kept = isReference ? [] : changesOf(caller, own);
    if (isReference)
      caller
        .getEntityFactory()
        .create(meta.class, dataOf(caller, copy), { schema, merge: true, convertCustomTypes: true });
    const changed = [
      meta.versionProperty as string,
      ...differences(own, dataOf(caller, own), dataOf(caller, copy)),
    ];
    const names = loadedOf(copy).filter(
      (name) => (isReference || changed.includes(name)) && !kept.includes(name),
    );
    for (const name of names) {
      const value: unknown = Reflect.get(copy, name);
      const target =
        meta.relations.some((relation) => relation.name === name) &&
        Utils.isEntity(value, true) &&
        Reference.unwrapReference(value);
      Reflect.set(own, name, target ? (ofCaller.get(rowOf(target)) ?? target) : value);
    }
    markStored(caller, own, names);
  }
}
