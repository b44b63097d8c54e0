/** Records the locked methods of each class, so that the startup can check and list them. */
import type { LockOptions } from '../../contracts/options/lock-options.js';
import { injectHost, HOST, type Host, setHost, type LockHost, IS_HOST, UNLOCKED } from './lock-host.js';

/** Describes a locked method for the checks at startup. */
export interface LockedMethod {
  /** For example `StockService.decrease`. */
  readonly label: string;
  readonly propertyKey: string | symbol;
  /**
   * The prefixes of the method's keys, such as `stock` for `stock:<id>`. A key such as `<tenant>:stock` has no fixed prefix, and adds none.
   */
  readonly resources: readonly string[];
  /** The method's key templates as written. Undefined if the key is a function. */
  readonly template?: string | undefined;
  /** The function that builds the method's keys. Undefined if the keys are templates. */
  readonly keyFunction?: object | undefined;
  readonly options: Omit<LockOptions, 'whenBusy'>;
  /** The options as the user wrote them, with or without units. */
  readonly settings?: object;
  readonly hasBatch?: boolean;
}

/** A method or route, with all its locks. */
export type LockedPlace = readonly [label: string, locks: readonly LockedMethod[]];

/**
 * The metadata key of a class's locked methods. They are stored on the class and not in a variable, because the package may be loaded
 * twice, as CommonJS and as ESM.
 */
const LOCKED_METHODS = Symbol.for('nestjs-distributed-lock:locked-methods');

/** Records a locked method of a class. Also lets Nest inject the `LockHost`, which runs such methods, into the objects of the class. */
export function addLockedMethod(prototype: object, method: LockedMethod): void {
  const owner = prototype.constructor;
  Reflect.defineMetadata(LOCKED_METHODS, [...lockedMethodsOf(owner), method], owner);
  injectHost(prototype, HOST);
  // Nest injects the `LockHost` by assigning this property. The setter makes it non-enumerable, which hides it from code that inspects,
  // spreads or compares the object.
  Object.defineProperty(prototype, HOST, {
    configurable: true,
    set(this: object, host: Host) {
      // A test may inject an automatic mock, which would never run the method. The method then runs without its lock instead.
      setHost(this, (host as Partial<LockHost>)[IS_HOST] === true ? host : UNLOCKED);
    },
  });
}

/** The locked methods that a class itself declares, without those of its parents. */
export function lockedMethodsOf(owner: object): readonly LockedMethod[] {
  return (Reflect.getOwnMetadata(LOCKED_METHODS, owner) as readonly LockedMethod[] | undefined) ?? [];
}
