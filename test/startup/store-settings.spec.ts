import { inspect } from 'node:util';
import { Logger } from '@nestjs/common';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';

afterEach(() => jest.restoreAllMocks());

describe('the settings of a store', () => {
  const socket = 'mysql://app:Sesame@/shop?socketPath=/nowhere/socket';

  it.each([
    ["a socket's URL of MySQL", () => sqlLock({ url: socket })],
    ['that URL as options.uri', () => sqlLock({ type: 'mysql', options: { uri: socket } })],
    ["a socket's URL of Redis", () => redisLock({ url: 'redis://app:Sesame@/0?path=/nowhere/socket' })],
    ['ssl=true in a URL of MySQL', () => sqlLock({ url: 'mysql://db.invalid/shop?ssl=true' })],
  ])('can have %s', (_, build) => {
    expect(build).not.toThrow();
  });

  it('keep the password of an unreadable options.uri out of the error', async () => {
    const shown = await Promise.resolve()
      .then(() => sqlLock({ type: 'mysql', options: { uri: 'mysql://app:Sesame@db.invalid:port' } }))
      .catch((error: unknown) => inspect(error, { depth: null, showHidden: true }));
    expect(shown).not.toContain('Sesame');
    expect(shown).toContain('options.uri must be like');
  });

  it.each([
    ['redisLock', () => redisLock({ client: undefined })],
    ['quorumLock', () => quorumLock({ nodes: [undefined, undefined, undefined] })],
    ['sqlLock', () => sqlLock({ pool: undefined })],
  ])('of %s say when a client must exist', (_, build) => {
    expect(build).toThrow(/is undefined.*onModuleInit.*constructor/);
  });

  it.each<[string, object, string]>([
    ['postgres://db.invalid', { database: 'shop', user: 'app' }, 'database'],
    ['postgres:///shop', { host: 'db.invalid' }, 'host'],
    ['postgres://db.invalid/shop', { port: 6432 }, 'port'],
  ])('%s and %j are refused, because pg would ignore the %s', (url, options, name) => {
    expect(() => sqlLock({ url, options })).toThrow(`pg ignores options.${name} beside a url`);
  });

  it.each<[string, object, string[]]>([
    ['postgres://db.invalid/shop', { user: 'app' }, ['options.user']],
    ['postgres://db.invalid/shop?user=app', { database: 'shop', user: 'app', port: 5432 }, []],
    ['postgres://db.invalid:6432/shop', { host: 'localhost', port: 5432, database: 'other' }, []],
  ])('%s and %j cause warnings of %j', async (url, options, names) => {
    const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
    await sqlLock({ url, options })({ strategy: 'sql', get: () => undefined as never }).close?.();
    expect(warn.mock.calls).toEqual(names.map((name): unknown[] => [expect.stringContaining(name)]));
  });
});
