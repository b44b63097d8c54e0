/*
 * The members of 0.1.0 (098ebc2) that today's interfaces still declare.
 *
 * Old options show that a program uses them, so the entries send only those programs through `deprecated/`. Old members of
 * requests, leases and inspections don't show it: `old-aliases.ts` adds them for every program.
 */

/**
 * The type of `name`. A program may leave the member out, and may also read it as a `string`, because the library fills it in.
 * Only `any` allows both.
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

export interface DeprecatedRedisOptions extends DeprecatedStrategyOptions {
  /** @deprecated Use `clientToken`. */
  readonly token?: unknown;
}

export interface DeprecatedQuorumOptions extends DeprecatedStrategyOptions {
  /** @deprecated The most that chance adds to each `retryDelay`. Without it, pauses vary by half of `retryDelay`. */
  readonly retryJitter?: number;
  /** @deprecated How far clocks may drift apart, as a share of the lease. Without it, 0.01. */
  readonly driftFactor?: number;
}

/** @deprecated Use the type `Redis` of ioredis. */
export interface QuorumRedisClient {
  readonly options: object;
  readonly isCluster?: boolean;
  duplicate(...args: never[]): unknown;
}

/** Whether the settings have one of these old options. Settings that are no object have none. */
export function hasOldOption(settings: unknown, names: readonly string[]): boolean {
  return typeof settings === 'object' && settings !== null && names.some((name) => name in settings);
}
