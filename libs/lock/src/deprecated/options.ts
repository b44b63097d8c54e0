import { Logger } from '@nestjs/common';
import { checkDuration } from '../contracts/lock-call-options.js';
import { LockConfigurationError } from '../contracts/lock-error.js';
import type { StrategyContext } from '../contracts/lock-strategy.js';
import type { DeprecatedStrategyOptions } from '../contracts/old-members.js';

/** Today's options, for `checkKnownOptions`. What is no object stays as it is, because that check explains it. */
export function without<Options extends object, Old extends keyof Options>(
  options: Options,
  ...old: readonly Old[]
): Omit<Options, Old> {
  if (typeof options !== 'object' || options === null || !old.some((name) => name in options)) return options;
  return Object.fromEntries(Object.entries(options).filter(([name]) => !old.includes(name as Old))) as Omit<
    Options,
    Old
  >;
}

export interface DeprecatedRedisOptions extends DeprecatedStrategyOptions {
  /** @deprecated Use `clientToken`. */
  readonly token?: unknown;
}

const MAX_OLD_BYPASS = 10_000;

export function currentRedisOptions<
  Options extends DeprecatedRedisOptions & { readonly clientToken?: unknown; readonly bypass?: number },
>(given: Options, maxBypass: number): Omit<Options, keyof DeprecatedRedisOptions> {
  let options = without(given, 'token', 'shutdownTimeout');
  const { token, clientToken = token, bypass = 0 } = given ?? {};
  if (token !== undefined) {
    if (clientToken !== token)
      throw new LockConfigurationError('redisLock: token is the old name of clientToken. Give one of them.');
    options = { ...options, clientToken };
  }
  if (!Number.isInteger(bypass) || bypass <= maxBypass || bypass > MAX_OLD_BYPASS) return options;
  new Logger('DistributedLock').warn(
    `redisLock: bypass is ${maxBypass} instead of ${bypass}, because more could repeat fencing tokens after Redis lost its data.`,
  );
  return { ...options, bypass: maxBypass };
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

/** What the old options change of the quorum's settings. */
export function quorumTuningOf(
  { retryJitter, driftFactor }: DeprecatedQuorumOptions,
  retryDelay: number,
): { readonly minPause?: number; readonly maxPause?: number; readonly drift?: number } {
  if (retryJitter !== undefined) checkDuration('quorumLock', 'retryJitter', retryJitter, { most: 60_000 });
  if (
    driftFactor !== undefined &&
    !(typeof driftFactor === 'number' && driftFactor >= 0 && driftFactor <= 0.5)
  ) {
    throw new LockConfigurationError(
      `quorumLock: driftFactor must be a number from 0 to 0.5, got ${String(driftFactor)}.`,
    );
  }
  return {
    ...(retryJitter !== undefined && { minPause: retryDelay, maxPause: retryDelay + retryJitter }),
    ...(driftFactor !== undefined && { drift: driftFactor }),
  };
}

/** Whether a node of the quorum is the injection token of a client. */
export function isNodeToken(node: unknown): boolean {
  if (typeof node === 'string') return node !== '' && !node.includes('://');
  return typeof node === 'symbol' || typeof node === 'function';
}

/** Undefined where the application has no such client. Nest's error would repeat the token, which may be a mistyped URL. */
export function clientOfToken(token: unknown, nest: StrategyContext): QuorumRedisClient | undefined {
  try {
    const client = nest.get<QuorumRedisClient>(token);
    return typeof client.duplicate === 'function' ? client : undefined;
  } catch {
    return undefined;
  }
}
