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
      // A getter of the application must not run.
      const value: unknown = Reflect.getOwnPropertyDescriptor(data, name)?.value;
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
   *
   * @param ofNewRunner - only a new runner shows whether a wrapper gives each runner a new object, or all of them the same
   */
  beforeHooks(ofNewRunner: () => Data): Data {
    const data: Data = {};
    let fresh: Data | undefined;
    for (const [name, { value, author, renew }] of this.entries) {
      if (author !== 'wrappers') continue;
      const own = typeof value === 'object' && value !== null ? (fresh ??= ofNewRunner())[name] : undefined;
      data[name] = own ?? renew?.() ?? value;
    }
    return data;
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
