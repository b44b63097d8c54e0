import * as context from '../core/calls/lock-context.js';
import * as keys from '../contracts/lock-key.js';
import * as provider from '../core/lock-strategy.provider.js';
import { ClientHungUpException as HungUp } from '../nest/http/distributed-lock.interceptor.js';

export {
  LockGraphqlException,
  type LockHttpAnswer,
  LockHttpException,
} from '../nest/http/old-http-exceptions.js';
export { LockStrategies } from '../core/lock-strategy.provider.js';

/** @deprecated Every call checks its key, and fails with a `LockKeyError`. */
export const checkName: (name: string) => void = keys.checkKey;

/** @deprecated A key has at most 1,024 bytes. */
export const LONGEST_NAME = keys.MAX_KEY_BYTES;

/** @deprecated Write `'default'`. */
export const DEFAULT_STRATEGY = provider.DEFAULT_STRATEGY;

/** @deprecated Use `key.split(':')[0]`. */
export const resourceOf: (name: string) => string = keys.resourceOf;

/** @deprecated Pass the value beside the key that it is part of. */
export const unescapeSegment: (segment: string) => string = keys.unescapeSegment;

/** @deprecated Look for an `HttpException` with the status 499. */
export const ClientHungUpException = HungUp;
/** @deprecated Look for an `HttpException` with the status 499. */
export type ClientHungUpException = HungUp;

/** @deprecated Use the option `signal` of `LockService`, or `DistributedLockInterceptor`. */
export function withWaitSignal<T>(waitSignal: AbortSignal, work: () => T): T {
  return context.withWaitSignal(() => waitSignal, work);
}
