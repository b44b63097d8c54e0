import { readLockDefaults, checkLockOptions, resolveLockOptions, type LockOptions } from './lock-options.js';
import { LockConfigurationError } from '../lock-error.js';

describe('the options of a lock', () => {
  it.each<[object, RegExp]>([
    [{ waitTime: -1 }, /Shop\.sell: waitTime must be .* from 0 to 2147483647, or Infinity, got -1/],
    [{ waitTime: Number.NaN }, /waitTime .* got NaN/],
    [{ waitTime: '5s' }, /waitTime .* got '5s'/],
    [{ ttl: 10 }, /ttl must be a number of milliseconds from 100 to 86400000, got 10/],
    [{ ttl: Infinity }, /ttl .* got Infinity/],
    [{ holdAtMost: 0 }, /holdAtMost .* got 0/],
    [{ holdAtLeast: Infinity }, /holdAtLeast .* got Infinity/],
    [{ whenBusy: 'wait' }, /whenBusy must be 'throw', 'skip' or a function/],
    [{ whenLost: 'run' }, /whenLost must be 'throw' or 'ignore', got 'run'/],
    [{ whenUnavailable: 'ignore' }, /whenUnavailable must be 'throw' or 'run'/],
    [{ strategy: '' }, /strategy must be the name/],
    [{ transaction: 1 }, /transaction must be/],
    [{ transaction: '' }, /transaction must be/],
    [{ leaseTime: 5_000 }, /no option "leaseTime"\. It is called "holdAtMost" here/],
    [{ lockAtMostFor: 5_000 }, /It is called "ttl" here/],
    [{ whatever: 1 }, /no option "whatever"\. The options are waitTime, ttl/],
    [{ holdAtLeast: 2_000, holdAtMost: 1_000 }, /holdAtLeast must not be above holdAtMost, which is 1000/],
    [{ whenUnavailable: 'run', transaction: true }, /contradict each other/],
    [{ limit: 0 }, /limit must be a whole number from 1, got 0/],
    [{ limit: 2.5 }, /limit must be .* got 2\.5/],
    [{ limit: Infinity }, /limit must be .* \(shared: true is for any number\), got Infinity/],
    [{ limit: '5' }, /limit must be .* got '5'/],
    [{ shared: 1 }, /shared must be true or false, got 1/],
    [{ limit: 5, shared: true }, /limit and shared contradict each other/],
    [{ limit: 5, transaction: true }, /limit or shared can't have a transaction, because/],
    [{ shared: true, transaction: 'shop' }, /limit or shared can't have a transaction/],
    [{ permits: 5 }, /It is called "limit" here/],
  ])('refuses %j', (options, message) => {
    expect(() => checkLockOptions(options, 'Shop.sell')).toThrow(LockConfigurationError);
    expect(() => checkLockOptions(options, 'Shop.sell')).toThrow(message);
  });

  it.each<LockOptions>([
    {},
    { waitTime: Infinity },
    { limit: 5, shared: false },
    { limit: 1, transaction: true },
    { shared: true, transaction: false },
    { waitTime: 0, ttl: 100, holdAtMost: 100, holdAtLeast: 100 },
    { whenBusy: () => 'sold out', whenLost: 'ignore', whenUnavailable: 'run', transaction: false },
  ])('accepts %j', (options) => {
    expect(() => checkLockOptions(options, 'Shop.sell')).not.toThrow();
  });

  it.each([{ whenBusy: 'skip' }, { limit: 5 }, { shared: true }])(
    'keeps %j, which a single method promises, out of the defaults of the module',
    (defaults) => {
      expect(() => readLockDefaults(defaults as object, 'LockModule.forRoot({ defaults })')).toThrow(
        /(whenBusy|limit|shared) can't be a default.*Set it on the method/,
      );
    },
  );

  it.each<[LockOptions, number | undefined]>([
    [{}, undefined],
    [{ limit: 1 }, undefined],
    [{ limit: 5 }, 5],
    [{ shared: true }, Infinity],
    [{ shared: false }, undefined],
  ])('asks a strategy for a limit only where several may hold the lock: %j', (options, limit) => {
    expect(resolveLockOptions(options).limit).toBe(limit);
  });

  it('takes the method over the module and the module over the library', () => {
    const resolved = resolveLockOptions({ ttl: 1_000, waitTime: undefined }, { ttl: 2_000, waitTime: 300 });
    expect(resolved).toMatchObject({ ttl: 1_000, waitTime: 300, holdAtLeast: 0, whenBusy: 'throw' });
  });

  it('does not wait to skip, unless it is told to', () => {
    expect(resolveLockOptions({ whenBusy: 'skip' }, { waitTime: 300 }).waitTime).toBe(0);
    expect(resolveLockOptions({ whenBusy: 'skip', waitTime: 50 }).waitTime).toBe(50);
  });
});

it('names the first of several wrong options', () => {
  const names =
    'waitTime ttl holdAtMost holdAtLeast whenLost whenUnavailable whenBusy strategy transaction normalize limit shared'.split(
      ' ',
    );
  for (const [place, name] of names.entries()) {
    const rest = names.slice(place).reverse();
    const wrong = Object.fromEntries(rest.map((each) => [each, -1] as const));
    expect(() => checkLockOptions(wrong, 'Shop.sell')).toThrow(`Shop.sell: ${name} must`);
  }
});
