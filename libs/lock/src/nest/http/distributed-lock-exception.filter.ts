import {
  Catch,
  HttpException,
  Inject,
  Optional,
  type ArgumentsHost,
  type ExceptionFilter,
} from '@nestjs/common';
import { HttpAdapterHost } from '@nestjs/core';
import { throwError } from 'rxjs';
import { LockError } from '../../contracts/lock-error.js';
import { logError } from '../../utils/log-failure.js';
import { Logger } from '../../utils/logger.js';
import { LogThrottle } from '../../utils/log-throttle.js';
import { nodeResponse, type HttpResponse } from './http-response-utils.js';
import {
  errorResponseOf,
  type LockErrorResponse,
  type LockHttpOptions,
  type LogLevel,
} from './lock-error-responses.js';

/** The injection token of the `http` options. */
export const LOCK_HTTP_OPTIONS = Symbol.for('nestjs-distributed-lock:http-options');

const OUTAGE_STACK_INTERVAL_MS = 60_000;

/**
 * Turns a `LockError` into a response with a status, `Retry-After`, the error's `code` and a fixed message. The details go to the server's
 * log.
 *
 * `LockModule` registers this filter for HTTP, GraphQL and microservices. Nest applies no global filter to gateways, so add
 * `@UseFilters(DistributedLockExceptionFilter)` to your gateways.
 *
 * Your own filters take precedence. If one of them catches all errors, it can get the same responses from `toHttpException()`.
 *
 * @publicApi
 */
@Catch(LockError)
export class DistributedLockExceptionFilter implements ExceptionFilter<LockError> {
  private readonly logger = new Logger('DistributedLock');
  private readonly outageStacks = new LogThrottle(OUTAGE_STACK_INTERVAL_MS);

  constructor(
    @Optional() @Inject(LOCK_HTTP_OPTIONS) private readonly options: LockHttpOptions = {},
    @Optional() @Inject(HttpAdapterHost) private readonly server?: HttpAdapterHost,
  ) {}

  /**
   * Turns a `LockError` into an error response for the client. For HTTP and gateways, this method sends the response itself.
   *
   * @returns the error response for GraphQL and microservices.
   */
  catch(error: Error, host: ArgumentsHost): unknown {
    if (!(error instanceof LockError)) throw error;
    const errorResponse = errorResponseOf(error, this.options);
    switch (host.getType<string>()) {
      case 'http':
        return this.reply(error, host.switchToHttp().getResponse<HttpResponse>());
      case 'graphql':
        this.log(error, errorResponse.level);
        return graphqlError(error, errorResponse);
      case 'ws':
        this.log(error, errorResponse.level);
        return sendToClient(messageOf(error, errorResponse), host);
      case 'rpc':
        // The sender of an event gets no response, so the error is always logged.
        this.log(error, errorResponse.level ?? 'warn');
        return throwError(() => messageOf(error, errorResponse));
      default:
        // In any other context, such as a queue's consumer, return nothing, so that Nest logs and rethrows the error. The consumer must
        // fail, or its message would count as processed.
        return undefined;
    }
  }

  /** @internal The application's instance of Express or Fastify, if it has one. */
  get httpServer(): object | undefined {
    return this.server?.httpAdapter?.getInstance<object | undefined>();
  }

  /** @internal Builds the `HttpException` for a lock error. Also logs the error, and sets `Retry-After` on the response. */
  exceptionOf(error: LockError, response: HttpResponse | undefined): HttpException {
    const { status, message, retryAfter, level } = errorResponseOf(error, this.options);
    const raw = response && nodeResponse(response);
    const isLate = raw?.headersSent === true;
    this.log(error, isLate ? (level ?? 'warn') : level);
    if (retryAfter !== undefined && !isLate) raw?.setHeader('Retry-After', retryAfter);
    return new HttpException({ statusCode: status, code: error.code, message }, status);
  }

  private reply(error: LockError, response: HttpResponse): void {
    const exception = this.exceptionOf(error, response);
    const raw = nodeResponse(response);
    if (raw.headersSent) {
      // The status has been sent already. Closing the connection tells the client that the response is incomplete.
      if (!raw.writableEnded) raw.destroy();
      return;
    }
    const [status, body] = [exception.getStatus(), exception.getResponse()];
    // If the application has created this filter with `new`, Nest has injected no HTTP adapter.
    if (this.server !== undefined) this.server.httpAdapter.reply(response, body, status);
    else if (response.status !== undefined) response.status(status).send(body);
    else raw.writeHead(status, { 'Content-Type': 'application/json' }).end(JSON.stringify(body));
  }

  /**
   * Logs an error. A shutdown or an outage of the store rejects many requests for the same reason, so each of those gets one line without a
   * stack trace. An outage logs its stack trace once per minute.
   */
  private log(error: LockError, level: LogLevel | undefined): void {
    if (level === undefined) return;
    const { code, strategy = '' } = error;
    const hasStack =
      code === 'LOCK_UNAVAILABLE' ? this.outageStacks.allows(strategy) : code !== 'LOCK_SHUTDOWN';
    if (hasStack) return this.logger[level](error);
    const line = String(error).replaceAll('\n', ' ');
    if (level === 'error') logError(this.logger, line);
    else this.logger[level](line);
  }
}

/** Builds the error for a GraphQL resolver. GraphQL copies the `extensions` of an error into its response. */
function graphqlError(error: LockError, { message, retryAfter }: LockErrorResponse): Error {
  return Object.assign(new Error(message, { cause: error }), {
    extensions: { code: error.code, retryAfter },
  });
}

/**
 * Builds the error for an `@Sse()` route that has already sent its status. Nest logs this error, and `expose` makes Nest send the message
 * to the client.
 */
export function eventStreamError(error: LockError): Error {
  const { message } = errorResponseOf(error, {});
  return Object.assign(new Error(message, { cause: error }), { expose: true, status: 500, statusCode: 500 });
}

function messageOf({ code }: LockError, { message, retryAfter }: LockErrorResponse): object {
  return { status: 'error', code, message, retryAfter };
}

/** Sends an error to a WebSocket client, as Nest's own filters do. `cause` tells the client which of its messages has failed. */
function sendToClient(message: object, host: ArgumentsHost): void {
  const ws = host.switchToWs();
  const client = ws.getClient<WebSocketClient>();
  const data = { ...message, cause: { pattern: ws.getPattern(), data: ws.getData<unknown>() } };
  // Only a socket of the package `ws` has `readyState`. Its `emit` fires a local event that doesn't reach the client, so use `send`.
  if (typeof client.readyState === 'number') client.send?.(JSON.stringify({ event: 'exception', data }));
  else client.emit?.('exception', data);
}

interface WebSocketClient {
  readonly readyState?: number;
  send?(text: string): void;
  emit?(event: string, data: unknown): void;
}
