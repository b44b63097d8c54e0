/**
 * A process can have several copies of this package, such as its CommonJS and its ES module build. They share live objects through
 * global symbols, so that a call of one copy can re-enter the lock of another.
 */
import { Logger } from '@nestjs/common';

/** The version of the shared objects. Raise it when one of their members changes, so that no copy reads an object of another shape. */
const SHAPE_VERSION = 5;

/** Releases up to 062b516 have this global value, and register no version. */
const UNVERSIONED = 'tree';

const globals = globalThis as unknown as Record<symbol, unknown>;

function symbolOf(name: string): symbol {
  return Symbol.for(`nestjs-distributed-lock:${name}`);
}

/** A value that the copies of all versions share. Its shape must never change. */
export function sharedByAllVersions<T>(name: string, make: () => T): T {
  return (globals[symbolOf(name)] ??= make()) as T;
}

/** A value that the copies with this {@link SHAPE_VERSION} share. */
export function sharedByCopies<T>(name: string, make: () => T): T {
  return sharedByAllVersions(`${SHAPE_VERSION}:${name}`, make);
}

const versions = sharedByAllVersions('versions', () => new Set<number>()).add(SHAPE_VERSION);

/** Warns if the process has loaded a version whose calls this one can't see. */
export function warnOfOtherVersion(): void {
  if (versions.size === 1 && !(symbolOf(UNVERSIONED) in globals)) return;
  new Logger('DistributedLock').warn(
    'This process has loaded two versions of nestjs-distributed-lock. Their locks exclude each other through the store, but a call ' +
      "of one can't re-enter a lock of the other, and currentLease() and afterCommit() see only the calls of their own version. " +
      'Install one version: "npm ls nestjs-distributed-lock" shows both.',
  );
}
