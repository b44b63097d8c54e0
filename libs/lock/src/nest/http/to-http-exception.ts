import type { ArgumentsHost, HttpException } from '@nestjs/common';
import { LockError } from '../../contracts/lock-error.js';
import { processGlobal } from '../../utils/process-global.js';
import { DistributedLockExceptionFilter } from './distributed-lock-exception.filter.js';
import type { HttpResponse } from './http-response-utils.js';

/**
 * The library's exception filter of each started application. `toHttpException` gets the application's `http` option from that filter,
 * because a user's filter that is created with `new` can't inject the option.
 */
interface Filters {
  /** The filter of each application, by the application's instance of Express or Fastify. */
  readonly byServer: WeakMap<object, DistributedLockExceptionFilter>;
  /** The filter of the application that started last. It serves requests that don't refer to their server, as in a Fastify middleware. */
  latest?: DistributedLockExceptionFilter;
}

const filters = processGlobal('http-filters', (): Filters => ({ byServer: new WeakMap() }));

/** Registers an application's filter, so that {@link toHttpException} follows that application's `http` option. */
export function registerFilter(filter: DistributedLockExceptionFilter): void {
  const server = filter.httpServer;
  if (server !== undefined) filters.byServer.set(server, (filters.latest = filter));
}

/**
 * For a filter that catches all errors: turns a `LockError` into the `HttpException` that the library would answer with, and returns
 * any other error as it is. It sets `Retry-After` on the response, and follows the option `http` of `LockModule`.
 *
 * The exception has no key, and so no `cause`. The details go to the server's log.
 *
 * @example
 * ```ts
 * catch(caught: unknown, host: ArgumentsHost) {
 *   const error = toHttpException(caught, host);
 *   // …
 * }
 * ```
 *
 * @publicApi
 */
export function toHttpException<Caught>(
  error: Caught,
  host: ArgumentsHost,
): Caught extends LockError ? HttpException : Caught | HttpException;
export function toHttpException(error: unknown, host: ArgumentsHost): unknown {
  if (!(error instanceof LockError)) return error;
  const http = host.getType() === 'http' ? host.switchToHttp() : undefined;
  const request = http?.getRequest<{ readonly app?: object; readonly server?: object } | undefined>();
  const server = request?.app ?? request?.server;
  const filter =
    (server && filters.byServer.get(server)) ?? (filters.latest ??= new DistributedLockExceptionFilter());
  return filter.exceptionOf(error, http?.getResponse<HttpResponse>());
}
