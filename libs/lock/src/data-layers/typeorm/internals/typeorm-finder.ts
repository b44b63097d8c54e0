/**
 * Finds the copy of TypeORM that the application has loaded, so that the library can patch data sources that are created after startup.
 * TypeORM keeps no list of its data sources, and has no event for a new one.
 *
 * The library can't simply import TypeORM. That would load it into applications that merely have it installed, and could load a different
 * copy than the application uses.
 *
 * This file can't find a TypeORM that is inside a bundle. The library then finds it only through a data source that is a Nest provider,
 * created at startup or by a request-scoped factory.
 *
 * A data source may be created at any time, and the library forgets it after `destroy()`.
 */
import { Module } from 'node:module';
import type { Prototypes } from './private-members.js';

/** TypeORM sets this global at its first decorator, or else in its first `initialize()`. */
const FIRST_USE = 'typeormMetadataArgsStorage';

/**
 * Looks in Node's module cache for each loaded copy of TypeORM, and calls `onFound` with it. If the application has not used TypeORM yet,
 * this happens at TypeORM's first use instead. A copy inside a bundle is not found.
 */
export function findTypeorm(onFound: (prototypes: Prototypes) => void): void {
  if (Reflect.get(globalThis, FIRST_USE) === undefined) {
    const set = (value: unknown): void => {
      Object.defineProperty(globalThis, FIRST_USE, { value, writable: true, enumerable: true });
      findTypeorm(onFound);
    };
    return void Object.defineProperty(globalThis, FIRST_USE, { configurable: true, set });
  }
  // `createRequire` is called through `Module`, because webpack replaces a `createRequire` that is imported by name.
  const { cache } = Module.createRequire(process.execPath);
  // Under Jest, the module cache is a proxy. `Object.keys()` would call one of its traps for each of thousands of modules.
  const paths = Object.getOwnPropertyNames(cache);
  for (const path of paths.filter((each) => /[\\/]typeorm[\\/]index\.js$/.test(each))) {
    const { DataSource, EntityManager } = Object(cache[path]?.exports) as Partial<
      Record<string, { readonly prototype: never }>
    >;
    if (DataSource && EntityManager) onFound([DataSource.prototype, EntityManager.prototype]);
  }
}
