/* What `new DistributedLockInterceptor(options)` of release 098ebc2 throws. No other form of the interceptor runs this file. */
import { type ExecutionContext, HttpException } from '@nestjs/common';
import { LockError, type LockErrorCode } from '../../contracts/lock-error.js';
import { Logger } from '../../contracts/logger.js';
import { type HttpResponse, nodeResponse } from './http-response.js';
import { answerTo, type LockHttpOptions } from './lock-http-answers.js';

/** @deprecated The body of a {@link LockHttpException}. Read `code` and `key` of the `LockError`. */
export interface LockHttpAnswer {
  readonly statusCode: number;
  readonly code: LockErrorCode;
  readonly key: string | undefined;
  readonly message: string;
}

/** @deprecated Catch `LockError`. Only `new DistributedLockInterceptor(options)` throws this. */
export class LockHttpException extends HttpException {
  /** @param retryAfter - seconds */
  constructor(
    readonly answer: LockHttpAnswer,
    readonly retryAfter: number | undefined,
    cause: unknown,
  ) {
    super(answer, answer.statusCode, { cause });
  }

  static override [Symbol.hasInstance](error: unknown): boolean {
    return isInstance(this, error);
  }
}

/** @deprecated Catch `LockError`. Only `new DistributedLockInterceptor(options)` throws this. */
export class LockGraphqlException extends HttpException {
  readonly extensions: Readonly<Record<string, unknown>>;

  constructor({ answer: { message, statusCode, code, key }, retryAfter, cause }: LockHttpException) {
    // A text, because @nestjs/apollo replaces the extensions of an exception whose answer is an object.
    super(message, statusCode, { cause });
    this.extensions = { code, key, retryAfter };
  }

  static override [Symbol.hasInstance](error: unknown): boolean {
    return isInstance(this, error);
  }
}

/** What an interceptor with options throws. Mistakes of the program, and errors of gateways and messages, stay as they are. */
export function httpExceptionOf(
  error: LockError,
  options: LockHttpOptions,
  context: ExecutionContext,
): Error {
  const { code, key } = error;
  const type = context.getType<string>();
  if (answerTo(error, {}).status === 500 || (type !== 'http' && type !== 'graphql')) return error;
  const { status: statusCode, message, retryAfter, level } = answerTo(error, options);
  if (level !== undefined) new Logger('DistributedLock')[level](error);
  const exception = new LockHttpException({ statusCode, code, key, message }, retryAfter, error);
  if (type === 'graphql') return new LockGraphqlException(exception);
  const response = nodeResponse(context.switchToHttp().getResponse<HttpResponse>());
  if (retryAfter !== undefined && !response.headersSent) response.setHeader('Retry-After', retryAfter);
  return exception;
}

const warned = new WeakSet<object>();

/** `instanceof`. It warns once if the error is a `LockError`, because a filter for the old exception then misses it. */
function isInstance(type: { readonly name: string }, error: unknown): boolean {
  if (error instanceof LockError && !warned.has(type)) {
    warned.add(type);
    new Logger('DistributedLock').warn(
      `The application looks for a ${type.name}, but got a ${error.name}. Catch LockError, or use new DistributedLockInterceptor({}).`,
    );
  }
  return Function.prototype[Symbol.hasInstance].call(type, error);
}
