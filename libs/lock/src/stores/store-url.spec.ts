import { LockConfigurationError } from '../contracts/lock-error.js';
import { readStoreUrl, splitUrls } from './store-url.js';

const read = (url: unknown) => readStoreUrl('url', url, ['redis', 'postgres', 'mysql']);

describe('readStoreUrl', () => {
  it.each([
    [' "redis://host:6379" \n', 'redis://host:6379'],
    ["'REDISS://host'", 'rediss://host'],
    ['valkey://host/2', 'redis://host/2'],
    ['redis://my_redis:6379', 'redis://my_redis:6379'],
    ['postgres://app@my_db/shop', 'postgres://app@my_db/shop'],
    ['valkeys://host', 'rediss://host'],
    ['redis://host?password=a@b', 'redis://host?password=a@b'],
    ['redis://?path=/run/redis.sock', 'redis://?path=/run/redis.sock'],
    ['PostgreSQL://host/Shop', 'postgres://host/Shop'],
    ['postgres://app@/shop?host=/run/postgresql', 'postgres://app@/shop?host=/run/postgresql'],
    ['mariadb://host/shop', 'mysql://host/shop'],
    [new URL('redis://host'), 'redis://host'],
  ])('reads %p', (url, href) => {
    expect(read(url).href).toBe(href);
  });

  it('gives the parts without their escapes', () => {
    expect(read('mysql://a%40b:p@s,s%2F@[::1]:3307/my%20shop')).toMatchObject({
      kind: 'mysql',
      address: '[::1]:3307',
      host: '::1',
      port: 3307,
      username: 'a@b',
      password: 'p@s,s/',
      database: 'my shop',
    });
  });

  it.each([
    [undefined, /is undefined\. Check that its variable is set.*\.env.*ConfigModule.forRoot.*forRootAsync/],
    ['undefined', /is undefined/],
    [' "" ', /is empty/],
    ['${REDIS_URL}', /name of a variable/],
    [6379, /is of type number/],
    ['app:hunter2@host:6379', /doesn't begin with a scheme/],
    ['https://:hunter2@host', /begins with https:/],
    ['redis://:hunter2@one,redis://two', /is a list/],
    ['redis://:hunter2#x@host', /# as %23/],
    ['redis://:hunter2', /\.env file/],
    ['redis://app:12/hunter2@host', /\/ as %2F/],
    ['redis://app:a@hunter2?b@host', /\? as %3F/],
    ['postgres://app:hunter2%@host/shop', /% that begins no escape/],
    ['redis://undefined:undefined', /undefined port.*forRootAsync/],
    ['postgres://app:hunter2@undefined:NaN/shop', /undefined port.*forRootAsync/],
    ['redis://', /has no host/],
    ['redis://:hunter2@undefined:6379', /has no host/],
    ['redis://:hunter2@host/locks', /number of a database.*prefix/],
  ])('explains %p without its password', (url, message) => {
    expect(() => read(url)).toThrow(LockConfigurationError);
    expect(() => read(url)).toThrow(message);
    expect(() => read(url)).toThrow(/^(?!.*hunter2)/s);
  });

  it('refuses the URL of another store', () => {
    expect(() => readStoreUrl('url', 'postgres://host', ['redis'])).toThrow(/like 'redis:.*with postgres:/);
  });
});

describe('splitUrls', () => {
  it.each([
    'redis://:a,b@one,redis://two',
    ' "redis://:a,b@one, redis://two," ',
    '["redis://:a,b@one", "redis://two"]',
    'redis://:a,b@one\nredis://two',
  ])('divides %p between its URLs only', (list) => {
    expect(splitUrls(list)).toEqual(['redis://:a,b@one', 'redis://two']);
  });
});
