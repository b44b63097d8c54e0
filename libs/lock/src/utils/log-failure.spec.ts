import { runInNewContext } from 'node:vm';
import { ConsoleLogger, Logger, type LoggerService } from '@nestjs/common';
import { printed } from 'test/support/printed';
import { logFailure } from './log-failure.js';

const MESSAGE = "no row LIKE '%smith%'";

function sendMail(): Error {
  return new Error(MESSAGE, { cause: new Error('disk quota') });
}

const log = (error: unknown): void => logFailure(new Logger('DistributedLock'), 'It failed at %d.', error);
const count = (words: string): number => printed().split(words).length - 1;

afterEach(() => void Logger.overrideLogger(new ConsoleLogger()));

class Stamped extends ConsoleLogger {
  protected override getTimestamp(): string {
    return 'now';
  }
}

describe.each<[string, LoggerService]>([
  ["Nest's logger", new ConsoleLogger()],
  ["Nest's logger with JSON", new ConsoleLogger({ json: true })],
  ['a subclass that prints errors as Nest does', new Stamped()],
])('a failure in %s', (_name, logger) => {
  beforeEach(() => void Logger.overrideLogger(logger));

  it('has each stack once, and each % as it was written', () => {
    log(sendMail());
    // One stack is that of the cause.
    expect([count('at sendMail'), count('%%')]).toEqual([2, 0]);
    for (const words of ['It failed at %d.', MESSAGE, 'disk quota', 'DistributedLock'])
      expect(printed()).toContain(words);
  });

  it('has the message of an error whose stack lacks it', () => {
    const stack = 'Error\n    at query (query.js:1:1)';
    log(new Error('declined', { cause: Object.assign(new Error('duplicate key'), { stack }) }));
    expect(count('at query')).toBe(1);
    expect(printed()).toContain('duplicate key');
  });

  it('has the message of an error from another realm', () => {
    log(runInNewContext("new Error('no template')"));
    expect(printed()).toContain('no template');
  });

  it('has its stack once if Nest has buffered it', () => {
    Logger.attachBuffer();
    log(sendMail());
    Logger.flush();
    expect(count('at sendMail')).toBe(2);
  });
});

describe('a failure in another logger', () => {
  const calls: unknown[][] = [];
  const note = (...args: unknown[]): void => void calls.push(args);
  const error = sendMail();
  const expected = [
    [expect.stringMatching(/^It failed at %%d.*at sendMail.*disk quota/s), error, 'DistributedLock'],
  ];

  beforeEach(() => void calls.splice(0));

  it('has its stacks in the text, also if Nest buffered it before that logger was set', () => {
    Logger.attachBuffer();
    log(error);
    Logger.overrideLogger({ log: note, warn: note, error: note });
    Logger.flush();
    expect(calls).toEqual(expected);
  });

  it('has its stacks in the text if a subclass makes its own JSON', () => {
    class Terse extends ConsoleLogger {
      protected override getJsonLogObject(message: unknown) {
        return { message } as never;
      }
    }
    Logger.overrideLogger(new Terse({ json: true }));
    log(error);
    expect(printed()).toMatch(/at sendMail.*disk quota/);
  });

  it("has its stacks in the text if a subclass of Nest's logger passes errors on", () => {
    class Forwarding extends ConsoleLogger {
      override error(...args: unknown[]): void {
        note(...args);
      }
    }
    Logger.overrideLogger(new Forwarding());
    log(error);
    expect(calls).toEqual(expected);
  });
});
