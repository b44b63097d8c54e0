/** A value that all copies of this package in the process share, such as its CommonJS and its ES module build. */
export function sharedByCopies<T>(name: string, make: () => T): T {
  const shared = globalThis as unknown as Record<symbol, T | undefined>;
  return (shared[Symbol.for(`nestjs-distributed-lock:${name}`)] ??= make());
}
