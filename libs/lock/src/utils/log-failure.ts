import { ConsoleLogger, type Logger, type LoggerService } from '@nestjs/common';
import { unbound } from './provider-proxies.js';

const MAX_CAUSES = 4;
const NO_MESSAGE = '(an object without a message)';

/**
 * The methods of `ConsoleLogger` that print an error. A subclass that overrides one of them may drop the error, or pass it on to another
 * logger. So such a subclass is not treated as Nest's own logger.
 */
const PRINTING_METHODS = [
  'error',
  'printMessages',
  'printAsJson',
  'getJsonLogObject',
  'serializeError',
  'formatMessage',
  'stringifyMessage',
];

/** An error, or one of its causes. */
interface Failure {
  readonly message: string;
  readonly stack: string;
}

/**
 * Logs an error that no caller receives, such as that of an `afterCommit()` callback. The stacks go into the text, because nestjs-pino
 * drops an error that follows a text, and nest-winston drops the error's message. The error's other properties stay out of the text, where
 * no logger could redact them.
 *
 * Nest's own logger prints errors well, so its text has only what that logger would leave out.
 */
export function logFailure(logger: Logger, text: string, error: unknown): void {
  const failures = failuresOf(error);
  const withStacks = `${text} ${failures.map(wholeOf).join('\nCaused by: ')}`;
  // Builds the text for Nest's own logger. The stacks are left out, because that logger prints them itself. They stay in two cases:
  // - Nest 10, recognized by the missing `printAsJson`, doesn't print them.
  // - The error is no `instanceof Error`, as happens in Jest's sandbox. Nest's JSON format prints nothing of such an error.
  const forNest = (printer: ConsoleLogger): string =>
    'printAsJson' in printer && error instanceof Error
      ? [text, ...failures.flatMap(missingMessageOf)].join(' ')
      : withStacks;
  logError(logger, withStacks, forNest, error);
}

/**
 * Logs a text at the level `error`. For loggers other than Nest's own, each `%` that looks like a placeholder is doubled. Otherwise pino
 * would replace the `%j` in `LIKE '%john%'`, or in a key, with the next argument.
 *
 * The kind of logger is checked only when Nest prints the line and reads `localInstance`. With `bufferLogs`, the application may set its
 * logger after this call.
 */
export function logError(
  logger: Logger,
  text: string,
  forNest: (printer: ConsoleLogger) => string = () => text,
  ...more: readonly unknown[]
): void {
  const localInstance = (): Pick<LoggerService, 'error'> | undefined => {
    const printer: LoggerService | undefined = logger.localInstance;
    if (!printsAsNest(printer)) return printer;
    return { error: (_text: unknown, ...rest: unknown[]) => printer.error(forNest(printer), ...rest) };
  };
  const choosing = Object.create(logger, { localInstance: { get: localInstance } }) as Logger;
  choosing.error(text.replace(/%(?=[%dfijoOs])/g, '%%'), ...more);
}

function printsAsNest(printer: LoggerService | undefined): printer is ConsoleLogger {
  return (
    printer instanceof ConsoleLogger &&
    PRINTING_METHODS.every(
      (name) => unbound(printer, name as keyof ConsoleLogger) === Reflect.get(ConsoleLogger.prototype, name),
    )
  );
}

function failuresOf(error: unknown, depth = 0): readonly Failure[] {
  if (Object(error) !== error) return [{ message: String(error), stack: String(error) }];
  try {
    const { message, stack, cause } = error as Readonly<Record<string, unknown>>;
    const reason = typeof message === 'string' ? message : NO_MESSAGE;
    const causes = cause === undefined || depth === MAX_CAUSES ? [] : failuresOf(cause, depth + 1);
    return [{ message: reason, stack: typeof stack === 'string' ? stack : reason }, ...causes];
  } catch {
    // A getter of the error has thrown. Logging must not throw, because no caller could catch that.
    return [{ message: NO_MESSAGE, stack: NO_MESSAGE }];
  }
}

/** The message of an error, unless its stack already contains it. The stacks of Sequelize's errors lack their message. */
function missingMessageOf({ message, stack }: Failure): readonly string[] {
  return stack.includes(message) ? [] : [message];
}

function wholeOf(failure: Failure): string {
  return [...missingMessageOf(failure), failure.stack].join('\n');
}
