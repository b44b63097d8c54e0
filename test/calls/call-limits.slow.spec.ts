import { inspect } from 'node:util';
import { createLocks, DistributedLock, LockKeyError, memoryLock, type Locks } from 'nestjs-distributed-lock';
import { withoutLocks } from 'nestjs-distributed-lock/testing';

let locks: Locks;
const keys = (count: number): string[] => Array.from({ length: count }, (_, at) => `item:${at}`);

beforeEach(async () => (locks = await createLocks({ strategy: memoryLock() })));
afterEach(() => locks.close());

describe('the limits of a call', () => {
  it('allow 10,000 keys, however often each is named', async () => {
    expect(await locks.run([...keys(10_000), ...keys(10)], (lease) => lease.keys.length)).toBe(10_000);
  });

  it.each([10_001, 100_000])('refuse %d keys before any is taken', async (count) => {
    const waiting = jest.fn();
    locks.events.on('waiting', waiting);

    await expect(locks.run(keys(count), () => undefined)).rejects.toThrow(
      `wants ${count} keys, and one call can lock 10000`,
    );
    expect(waiting).not.toHaveBeenCalled();
  });

  it('count the keys before any is checked', async () => {
    class Carts {
      @DistributedLock((all: string[]) => all)
      async buy(_all: string[]): Promise<void> {}
    }
    const withBadKeys = ['item:undefined', 'item:\0', ...keys(10_000)];

    await expect(locks.run(withBadKeys, () => undefined)).rejects.toThrow('wants 10002 keys');
    await expect(withoutLocks(new Carts()).buy(withBadKeys)).rejects.toThrow('wants 10002 keys');
  });

  it('end an endless recursion at 5,000 calls, and release its lock', async () => {
    let depth = 0;
    const recurse = (): Promise<void> => locks.run('a', () => ((depth += 1), recurse()));

    await expect(recurse()).rejects.toThrow('5000 can be nested at most');
    expect(depth).toBe(5_000);
    expect((await locks.inspect('a')).held).toBe(false);
  });
});

it('keeps the result of a call that has lost its lock out of a log', async () => {
  const work = () => locks.forceRelease('a').then(() => 'a secret');
  const error = (await locks.run('a', work).catch((loss: unknown) => loss)) as { result: unknown };
  expect([error.result, /secret/.test(inspect(error) + JSON.stringify(error))]).toEqual(['a secret', false]);
});

describe('a refused key', () => {
  const FORGED = 'a\nERROR forged\r\u001b[2J\u009b\u007f\u2028\u202e';
  class Shop {
    @DistributedLock((name: string) => `${name}:undefined`)
    async sell(_name: string): Promise<void> {}
  }

  it.each([
    ['has control characters', () => locks.acquire(FORGED)],
    ['is too long', () => locks.acquire(FORGED + 'x'.repeat(2_000))],
    ['lacks a value', () => withoutLocks(new Shop()).sell(FORGED)],
  ])('stays one line of text when it %s', async (_, call) => {
    const error = (await call().catch((refusal: unknown) => refusal)) as Error;

    expect(error).toBeInstanceOf(LockKeyError);
    expect(error.message).toContain('a\\nERROR forged\\r\\u001b[2J\\u009b\\u007f\\u2028\\u202e');
    expect(inspect(error).length).toBeLessThan(500 + (error.stack?.length ?? 0));
    expect(JSON.stringify(error)).not.toMatch(/[\u009b\u2028\u202e]/);
    expect(inspect(error)).not.toMatch(/^ERROR|(?!\n)\p{Cc}/mu);
  });
});
