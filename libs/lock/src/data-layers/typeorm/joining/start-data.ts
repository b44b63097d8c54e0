import { type Data, hasClass, isCollection, makerOfEmpty, membersOf } from './data-values.js';

export type Author = 'wrappers' | 'subscribers';

interface Entry {
  readonly value: unknown;
  /** Set if the value was an empty collection. */
  readonly renew: (() => unknown) | undefined;
  /** The same for each empty collection in an object, as in `{ events: [] }`. */
  readonly lists: readonly (readonly [PropertyKey, () => unknown])[];
  /** Whether the value had nothing but room for events. */
  readonly isCollector: boolean;
}

/**
 * What the application's hooks have put on a transaction's runner up to its start, such as a tenant. A runner that begins a
 * transaction inside inherits that, because the wrappers don't run for it. It inherits nothing that came later, such as events.
 */
export class StartData {
  isComplete = false;
  private hasQueries = false;
  private wrappers: Map<PropertyKey, Entry> | undefined;
  private subscribers: Map<PropertyKey, Entry> | undefined;
  private properties: readonly PropertyKey[] = [];

  /** Whether start hooks have set up the connection, and may have noted that in `data`: see `start-guards.ts`. */
  get mayHaveGuards(): boolean {
    return this.hasQueries && [...(this.subscribers?.values() ?? [])].some((entry) => !entry.isCollector);
  }

  /** Notes what has changed since the last time. */
  note(runner: { readonly data: object }, author: Author, withCollections = true): void {
    for (const [name, value] of membersOf(runner.data)) {
      if (this.get(name) === value || (!withCollections && isCollection(value))) continue;
      this.subscribers?.delete(name);
      (this[author] ??= new Map<PropertyKey, Entry>()).set(name, entryOf(value));
    }
  }

  noteQuery(): void {
    this.hasQueries ||= !this.isComplete;
  }

  noteProperties(runner: object): void {
    this.properties = Reflect.ownKeys(runner);
  }

  /** Subscribers find on the runner of a start event what the wrappers have put on the transaction's runner. */
  passProperties(from: object, to: object): void {
    for (const name of this.properties) {
      if (name in to) continue;
      const value: unknown = Reflect.get(from, name);
      if (!isCollection(value)) Reflect.set(to, name, value);
    }
  }

  get(name: PropertyKey): unknown {
    return (this.subscribers?.get(name) ?? this.wrappers?.get(name))?.value;
  }

  isOfSubscribers(name: PropertyKey): boolean {
    return this.subscribers?.has(name) === true;
  }

  isCollector(name: PropertyKey): boolean {
    return this.subscribers?.get(name)?.isCollector === true;
  }

  /**
   * The `data` that the subscribers' start hooks get. It lacks their own values, so they make a new list, or count from zero.
   *
   * @param ofNewRunner - only a new runner shows whether a wrapper gives each runner a new object, or all of them the same
   */
  beforeHooks(ofNewRunner: () => Data): Data {
    const data: Data = {};
    for (const [name, { value, renew }] of this.wrappers ?? []) {
      if (this.isOfSubscribers(name) && value !== 0) continue;
      const own = typeof value === 'object' && value !== null ? ofNewRunner()[name] : undefined;
      data[name] = own ?? renew?.() ?? value;
    }
    return data;
  }

  /**
   * Adds what those hooks have not set again, because some act only once. The runner gets new collections for its events.
   *
   * @returns each original collection with the new one
   */
  complete(data: Data): ReadonlyMap<unknown, unknown> {
    const renewed = new Map<unknown, unknown>();
    const replace = (original: unknown, renew: () => unknown): unknown =>
      renewed.get(original) ?? renewed.set(original, renew()).get(original);
    for (const [name, { value, renew, lists, isCollector }] of this.subscribers ?? []) {
      const isDefault = this.wrappers?.get(name)?.value === 0 && data[name] === 0;
      if (name in data && !isDefault) continue;
      const own = renew === undefined ? value : replace(value, renew);
      const copy = isCollector && !hasClass(own) ? { ...(own as Data) } : undefined;
      if (copy !== undefined)
        for (const [member, renewList] of lists) copy[member] = replace(copy[member], renewList);
      Reflect.set(data, name, copy ?? own);
    }
    return renewed;
  }
}

function entryOf(value: unknown): Entry {
  const [renew, members] = [makerOfEmpty(value), membersOf(value)];
  const lists = members.flatMap(([name, member]) => {
    const renewList = makerOfEmpty(member);
    return renewList === undefined ? [] : [[name, renewList] as const];
  });
  return {
    value,
    renew,
    lists,
    isCollector: renew !== undefined || (lists.length > 0 && lists.length === members.length),
  };
}
