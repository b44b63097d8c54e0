import { Logger } from '@nestjs/common';
import {
  createLocks,
  DistributedLockInterceptor,
  LockModule,
  LockUnavailableError,
  memoryLock,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { readRedisOptions } from '../../stores/redis-server/redis-address.js';
import { explainFailure } from '../../stores/redis/explain-failure.js';

afterEach(() => jest.restoreAllMocks());

describe('settings as people mistype them', () => {
  it('refuses a strategy in place of the options', async () => {
    expect(() => LockModule.forRoot(memoryLock() as never)).toThrow('Write { strategy: redisLock');
    await expect(createLocks(memoryLock() as never)).rejects.toThrow(
      'got a function. Write createLocks({ strategy }).',
    );
  });

  it('names a strategy that was not called', async () => {
    await expect(createLocks({ strategy: redisLock as never })).rejects.toThrow('redisLock must be called');
  });

  it('reads isGlobal from text', () => {
    expect(LockModule.forRoot({ isGlobal: 'false' }).global).toBe(false);
    expect(LockModule.forRoot({ isGlobal: undefined }).global).toBe(true);
    expect(LockModule.forRootAsync({ useFactory: () => ({}), isGlobal: 'no' }).global).toBe(false);
    expect(() => LockModule.forRoot({ isGlobal: 'perhaps' })).toThrow('isGlobal must be true or false');
  });

  it('refuses an unset url of Redis, unless the options name a server', () => {
    expect(() => redisLock({ url: undefined, options: { tls: {} } })).toThrow('url is undefined');
    expect(redisLock({ url: undefined, options: { host: 'cache' } })).toBeInstanceOf(Function);
  });

  it('refuses an unset host of Redis', () => {
    expect(() => redisLock({ options: { host: undefined } })).toThrow(
      /options.host is not set.*\.env.*forRootAsync/,
    );
  });

  it.each([
    [{ options: { host: 'cache', database: 3 } }, 0],
    [{ options: { url: 'redis://cache', database: '3' } }, 0],
    [{ url: 'redis://cache/2', options: { database: 3 } }, 2],
  ])("refuses node-redis' database in %j", (settings, db) => {
    expect(() => redisLock(settings as never)).toThrow(`so the locks would be in database ${db}.`);
  });

  it.each([
    { options: { host: 'cache', database: 0 } },
    { options: { host: 'cache', database: 3, db: 3 } },
    { url: 'redis://cache/3', options: { database: 3 } },
    { url: 'redis://cache/3', options: { database: '' } },
  ])("is silent if node-redis' database agrees or is unset, in %j", (settings) => {
    const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation().mockClear();
    redisLock(settings);
    expect(warn).not.toHaveBeenCalled();
  });

  it('reads rejectUnauthorized from text', () => {
    const current = readRedisOptions('options', { tls: { ca: 'x', rejectUnauthorized: 'false' } });
    expect(current().tls).toEqual({ ca: 'x', rejectUnauthorized: false });
  });

  it('names a database that Redis lacks', () => {
    const cause = new Error('ERR DB index is out of range');
    const { message } = explainFailure(new LockUnavailableError('', { key: 'a', cause })) as Error;
    expect(message).toContain('no database of this number');
  });
});

it('tells Nest that the interceptor needs no provider', () => {
  expect(Reflect.getMetadata('design:paramtypes', DistributedLockInterceptor)).toEqual([]);
});
