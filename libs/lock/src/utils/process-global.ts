/**
 * Keeps state that all copies of this library in one process share, so that a call through one copy can join a transaction of another. The
 * same version can be loaded twice: by pnpm, once per set of peer dependencies, by a bundle with both builds, or after Jest's
 * `resetModules`.
 *
 * Two different versions would not see each other's transactions, so the one that loads second throws.
 */

/**
 * Identifies this release. The build writes the version and a digest of the source here, because two installs from git can differ within
 * one version.
 */
const BUILD = 'unbuilt';

const globals = globalThis as unknown as Record<symbol, unknown>;

/** This global is set once any release of the library is loaded in the process. */
const TAKEN = Symbol.for('nestjs-distributed-lock:versions');
const STATE = Symbol.for(`nestjs-distributed-lock@${BUILD}`);

/** Returns the value of this name, which all copies of this release in the process share. `make` runs only for the first copy. */
export function processGlobal<T>(name: string, make: () => T): T {
  if (TAKEN in globals && !(STATE in globals)) {
    throw new Error(
      `This process loads nestjs-distributed-lock ${BUILD} and another release. A call of one would not join a transaction of the ` +
        'other. Install only one: "npm ls nestjs-distributed-lock" shows both.',
    );
  }
  globals[TAKEN] = true;
  return (((globals[STATE] ??= {}) as Record<string, unknown>)[name] ??= make()) as T;
}
