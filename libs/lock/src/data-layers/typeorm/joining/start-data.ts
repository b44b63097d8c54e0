/** The `data` of a query runner. */
export type Data = Record<PropertyKey, unknown>;

export type Author = 'wrappers' | 'subscribers';

/**
 * What the application's hooks have put on a transaction's runner up to its start, such as a tenant. A runner that begins a
 * transaction inside inherits that, because the wrappers don't run for it. It inherits nothing that came later, such as events.
 */
export class StartData {
  private readonly entries = new Map<PropertyKey, Entry>();
  private properties: readonly PropertyKey[] = [];

  /** Notes what has changed since the last time. */
  note(runner: { readonly data: object }, author: Author, withCollections = true): void {
    const data = Object(runner.data) as Data;
    for (const name of Reflect.ownKeys(data)) {
      const value = valueOf(data, name);
      if (this.entries.get(name)?.value === value || (!withCollections && isCollection(value))) continue;
      this.entries.set(name, { value, author, renew: makerOfEmpty(value) });
    }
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

  /**
   * The `data` that the subscribers' start hooks get. It lacks their own values, so they make a new list, or count from zero.
   * It has their flags, because what a hook does once per transaction is done on this connection already.
   *
   * @param ofNewRunner - only a new runner shows whether a wrapper gives each runner a new object, or all of them the same
   */
  beforeHooks(ofNewRunner: () => Data): Data {
    const data: Data = {};
    let fresh: Data | undefined;
    for (const [name, { value, author, renew }] of this.entries) {
      if (author !== 'wrappers' && (value !== true || this.hasCollector)) continue;
      const own = typeof value === 'object' && value !== null ? (fresh ??= ofNewRunner())[name] : undefined;
      data[name] = own ?? renew?.() ?? value;
    }
    return data;
  }

  /** Whether a subscriber has stored an object that only its start hook can make anew. No flag may keep that hook from running. */
  private get hasCollector(): boolean {
    return [...this.entries.values()].some(
      ({ value, author, renew }) =>
        author === 'subscribers' && renew === undefined && Object(value) === value,
    );
  }

  /** Whether a value of the shared `data` may be what a subscriber keeps for the transaction. */
  mayHoldEvents(name: PropertyKey, value: unknown): boolean {
    return isCollection(value) || this.entries.get(name)?.author === 'subscribers';
  }

  /** Adds what those hooks have not set again. Some act only at the outermost depth. */
  complete(data: Data): void {
    for (const [name, { value, author, renew }] of this.entries)
      if (author === 'subscribers' && !(name in data)) Reflect.set(data, name, renew?.() ?? value);
  }
}

interface Entry {
  readonly value: unknown;
  readonly author: Author;
  /** Set if the value was an empty collection, which a hook has made to collect the events of one transaction. */
  readonly renew: (() => unknown) | undefined;
}

/** Runs no getter of the application. */
export function valueOf(data: object, name: PropertyKey): unknown {
  return Reflect.getOwnPropertyDescriptor(data, name)?.value;
}

/** Adds the values of one `data` to another. Collections are joined into new ones, because the application may use them elsewhere. */
export function addCollected(from: Data, to: Data): void {
  for (const name of Reflect.ownKeys(from)) {
    const [known, added] = [valueOf(to, name), valueOf(from, name)];
    if (known !== added) Reflect.set(to, name, joined(known, added));
  }
}

function joined(known: unknown, added: unknown): unknown {
  if (Array.isArray(known) && Array.isArray(added)) return known.concat(added);
  if (known instanceof Set && added instanceof Set) return new Set<unknown>([...known, ...added]);
  if (known instanceof Map && added instanceof Map) return new Map<unknown, unknown>([...known, ...added]);
  return known ?? added;
}

function isCollection(value: unknown): boolean {
  return Array.isArray(value) || value instanceof Set || value instanceof Map;
}

function makerOfEmpty(value: unknown): (() => unknown) | undefined {
  const kind = value?.constructor;
  if (kind === Array && (value as unknown[]).length === 0) return () => [];
  if (kind === Set && (value as Set<unknown>).size === 0) return () => new Set();
  if (kind === Map && (value as Map<unknown, unknown>).size === 0) return () => new Map();
  return undefined;
}
