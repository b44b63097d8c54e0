/** Small promise helpers for code that runs in every locked call. */

/** A value that is set once, and can be awaited. The promise is made on demand, because in most calls nobody waits for the value. */
export class Latch<T> {
  private isSet = false;
  private value: T | undefined;
  private waiting: Promise<T> | undefined;
  private resolve: ((value: T) => void) | undefined;

  get promise(): Promise<T> {
    return (this.waiting ??= this.isSet
      ? Promise.resolve(this.value as T)
      : new Promise((resolve) => (this.resolve = resolve)));
  }

  /** Whether any code has read {@link promise}. */
  get isAwaited(): boolean {
    return this.waiting !== undefined;
  }

  set(value: T): void {
    if (this.isSet) return;
    this.isSet = true;
    this.value = value;
    this.resolve?.(value);
  }
}

/** `promise.finally(last)` for a function that returns nothing. It makes one promise instead of four. */
export function andFinally<T>(promise: Promise<T>, last: () => void): Promise<T> {
  return promise.then(
    (value) => {
      last();
      return value;
    },
    (error: unknown) => {
      last();
      throw error;
    },
  );
}
