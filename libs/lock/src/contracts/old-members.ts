/*
 * This folder keeps the programs of the first release working. Entry points, factories and the module pass options, strategies
 * and results through it, so that the rest of the library reads and writes only today's names. docs/upgrading.md lists the old
 * ones.
 *
 * This file has the old members of today's interfaces. It imports nothing, so every folder may import it.
 */

/**
 * A key that programs of one release leave out, and those of the other read as a `string`. Only `any` allows both. The library
 * fills it in.
 */
// eslint-disable-next-line @typescript-eslint/no-explicit-any
export type FilledKey = any;

/** A member that an object literal may leave out, and that is read with its type, because the library fills it in. */
export type Filled<Name extends string, Value> = Readonly<Record<`${Name}${string}`, Value>>;

export interface DeprecatedName {
  /** @deprecated Use `key`. */
  readonly name?: FilledKey;
}

export interface DeprecatedInspection extends DeprecatedName {
  /** @deprecated Use `holders[0].name`. */
  readonly holder?: string;
  /** @deprecated Use `holders[0].since`. */
  readonly since?: Date;
  /** @deprecated Use `holders[0].heldFor`. */
  readonly heldFor?: number;
  /** @deprecated Use `holders[0].remaining`. */
  readonly remaining?: number;
  /** @deprecated Use `holders[0].token`. */
  readonly token?: number;
}

export interface DeprecatedStrategyOptions {
  /** @deprecated Use `shutdownTimeout` of `LockModule.forRoot`. The longest of all counts. */
  readonly shutdownTimeout?: number;
}
