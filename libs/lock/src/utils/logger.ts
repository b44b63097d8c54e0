import { Logger as NestLogger } from '@nestjs/common'; // oxlint-disable-line no-restricted-imports

/**
 * The logger of the whole library. The application's logger may throw, as one with `JSON.stringify` does for a circular error. That must
 * neither keep a lock held nor end the process, so the line is then emitted as a process warning.
 */
export class Logger extends NestLogger {
  override debug(line: unknown, ...more: unknown[]): void {
    print(line, () => super.debug(line, ...more));
  }

  override log(line: unknown, ...more: unknown[]): void {
    print(line, () => super.log(line, ...more));
  }

  override warn(line: unknown, ...more: unknown[]): void {
    print(line, () => super.warn(line, ...more));
  }

  override error(line: unknown, ...more: unknown[]): void {
    print(line, () => super.error(line, ...more));
  }
}

function print(line: unknown, toApplication: () => void): void {
  try {
    toApplication();
  } catch {
    process.emitWarning(
      `The logger failed to print: ${typeof line === 'string' ? line : 'an error'}`,
      'DistributedLock',
    );
  }
}
