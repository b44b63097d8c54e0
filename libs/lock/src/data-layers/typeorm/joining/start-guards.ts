/**
 * A start hook that sets up the connection, for example with a tenant, often keeps a **guard** in `data`, so that a nested transaction
 * neither repeats the set-up nor cleans it up. A joined runner has that same connection. So its start hooks see the shared values,
 * and what they do with a value shows what it is:
 *
 * | a start hook …                       | the value is | and then |
 * | ------------------------------------ | ------------ | -------- |
 * | sets it without reading it           | the runner's | nothing is shared |
 * | reads it                             | a flag       | the runner has a copy, whose changes go back when its savepoint ends |
 * | reads it, and adds 1 or an entry     | a count      | the hook waits for the outermost end, so the runner keeps the shared `data` |
 *
 * One count needs no shared `data`: a plain depth, if no hook runs before a commit. The runner's delayed end event then finds the depth
 * of an outermost transaction. Only the name tells such a depth from an id that has changed from 1 to 2.
 */
import { type Data, hasClass, isCollection, membersOf, sizeOf } from './data-values.js';
import type { StartData } from './start-data.js';

/** The guards of one joined runner. */
export class StartGuards {
  /** The shared values that the start hooks have read, each with its numbers and sizes at that time. */
  private readonly read = new Map<
    PropertyKey,
    { readonly value: unknown; readonly counts: readonly number[] }
  >();
  /** The shared values that the runner shows, and that no hook has replaced. */
  private readonly shown = new Set<PropertyKey>();
  private readonly hidden = new Set<PropertyKey>();
  private readonly flags = new Map<PropertyKey, unknown>();
  private depths: readonly PropertyKey[] = [];

  constructor(
    private readonly shared: Data,
    private readonly start: StartData,
  ) {}

  /** Shows one shared value in the runner's `data`, until {@link withdraw}. */
  show(own: Data, name: PropertyKey): void {
    this.shown.add(name);
    Reflect.defineProperty(own, name, {
      configurable: true,
      enumerable: true,
      get: () => this.take(name),
      set: (value: unknown) => {
        this.shown.delete(name);
        Reflect.defineProperty(own, name, { value, writable: true });
      },
    });
  }

  withdraw(own: Data): void {
    for (const name of this.shown) Reflect.deleteProperty(own, name);
  }

  /** Sorts the values after the start hooks. Returns false if the runner must keep the shared `data`. */
  allowOwnData(own: Data, hasHookBeforeCommit: boolean): boolean {
    const { read, start } = this;
    const counted = [...read].filter(([name, { value, counts }]) =>
      countsIn(own[name] ?? value).some(
        (count, index) =>
          count === counts[index] + 1 && !start.isCollector(name) && start.isOfSubscribers(name),
      ),
    );
    const isDepth = (name: PropertyKey): boolean =>
      typeof own[name] === 'number' && DEPTH_NAME.test(String(name));
    if (counted.some(([name]) => hasHookBeforeCommit || !isDepth(name))) return false;
    this.depths = counted.map(([name]) => name);
    for (const [name, { value }] of read) {
      if (!start.isOfSubscribers(name) || start.isCollector(name)) {
        if (own[name] === value) Reflect.deleteProperty(own, name);
      } else if (!this.depths.includes(name)) {
        this.flags.set(name, value);
        if (!(name in own)) Reflect.set(own, name, value);
      }
    }
    return true;
  }

  /** Whether a hook has made this value only because it couldn't see the shared one. */
  wasHidden(name: PropertyKey): boolean {
    return this.hidden.has(name);
  }

  /** An end hook that cleans up the connection clears its flag, so that the next transaction sets it up again. */
  passFlagsBack(own: Data): void {
    for (const [name, value] of this.flags) {
      if (own[name] === value) continue;
      this.flags.set(name, own[name]);
      if (name in own) Reflect.set(this.shared, name, own[name]);
      else Reflect.deleteProperty(this.shared, name);
    }
  }

  showOutermostDepth(own: Data): void {
    for (const name of this.depths) Reflect.set(own, name, this.start.get(name));
  }

  private take(name: PropertyKey): unknown {
    const value = this.shared[name];
    // `data.work ??= new UnitOfWork()` must make a new one, because an instance can't be copied. After a guard, the hook relies on it.
    if (this.read.size === 0 && this.start.isCollector(name) && hasClass(value) && !isCollection(value))
      return void this.hidden.add(name);
    if (!this.read.has(name)) this.read.set(name, { value, counts: countsIn(value) });
    return value;
  }
}

const DEPTH_NAME = /depth|level|nest/i;

/** The number or size of a value, and of each of its members. NaN where there is none. */
function countsIn(value: unknown): readonly number[] {
  const parts = [value, ...membersOf(value).map(([, member]) => member)];
  return parts.map((part) => (typeof part === 'number' ? part : (sizeOf(part) ?? NaN)));
}
