/**
 * Finds the application's TypeORM where no data source shows it. TypeORM keeps no list of its data sources, and tells of no new one.
 * An import would load it into applications that only have it installed, and could get another copy.
 *
 * A data source may be created at any time, and the library forgets it after `destroy()`. If a bundle includes TypeORM, the library finds
 * it only through a data source that is a provider, created at startup or by a request-scoped factory.
 */
import { Module } from 'node:module';
import type { Prototypes } from './private-members.js';

/** TypeORM sets this global at its first decorator, or else in its first `initialize()`. */
const FIRST_USE = 'typeormMetadataArgsStorage';

/** Passes on each copy of TypeORM that Node has loaded: now, or else at TypeORM's first use. A bundle hides its copy. */
export function findTypeorm(onFound: (prototypes: Prototypes) => void): void {
  if (Reflect.get(globalThis, FIRST_USE) === undefined) {
    const set = (value: unknown): void => {
      Object.defineProperty(globalThis, FIRST_USE, { value, writable: true, enumerable: true });
      findTypeorm(onFound);
    };
    return void Object.defineProperty(globalThis, FIRST_USE, { configurable: true, set });
  }
  // Through `Module`, because webpack replaces a `createRequire` that is imported by name.
  const { cache } = Module.createRequire(process.execPath);
  // Jest's cache is a proxy, which `Object.keys()` would ask about each of thousands of modules.
  const paths = Object.getOwnPropertyNames(cache);
  for (const path of paths.filter((each) => /[\\/]typeorm[\\/]index\.js$/.test(each))) {
    const { DataSource, EntityManager } = Object(cache[path]?.exports) as Partial<
      Record<string, { readonly prototype: never }>
    >;
    if (DataSource && EntityManager) onFound([DataSource.prototype, EntityManager.prototype]);
  }
}
