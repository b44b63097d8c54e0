import { Client, Pool } from 'pg';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import * as pg from './drivers/pg.js';
import { sqlLock, type SqlLockOptions } from './sql-lock.js';

jest.mock('./drivers/pg.js', () => {
  const actual = jest.requireActual<typeof pg>('./drivers/pg.js');
  return { ...actual, pgDriver: jest.fn(actual.pgDriver) };
});

const url = 'postgres://127.0.0.1/shop';

describe('sqlLock', () => {
  it.each<[string, unknown, RegExp]>([
    ['no options', undefined, /give url/],
    ['no database', {}, /give url, or type and options, or pool/],
    ['a variable that is not set', { url: undefined }, /url is undefined/],
    ['that beside options', { url: undefined, options: {} }, /url is undefined/],
    ['that beside a type', { url: undefined, type: 'postgres', options: { ssl: false } }, /url is undefined/],
    ['a host that is not set', { type: 'mysql', options: { host: undefined } }, /options.host is not set/],
    [
      'an unset URL of pg',
      { type: 'postgres', options: { connectionString: undefined } },
      /connectionString is not set.*\.env.*forRootAsync/,
    ],
    [
      'a URL among the options against the type',
      { type: 'mysql', options: { url } },
      /options.url begins with postgres/,
    ],
    ['a URL of Redis', { url: 'redis://127.0.0.1' }, /url must be like 'postgres:/],
    ['options for an unknown driver', { options: { host: '127.0.0.1' } }, /type: 'postgres'/],
    ['an unknown type', { type: 'sqlite', options: {} }, /type must be/],
    ['a type against the URL', { url, type: 'mysql' }, /type is 'mysql', but url begins with postgres/],
    ['a pool beside a URL', { url, pool: new Pool() }, /either pool, or url/],
    ['a data source beside a URL', { url, dataSource: 'default' }, /dataSource without url/],
    ['a URL as the name of a data source', { dataSource: url }, /or its name, .* A URL goes into url/],
    ['a data source that is not set', { dataSource: undefined }, /dataSource is undefined/],
    ['an unknown option', { url, ttl: 5 }, /no option "ttl"/],
    ['a switch that is none', { url, createTable: 'perhaps' }, /createTable must be true or false/],
    ['an empty schema', { url, schema: '' }, /schema must be a name/],
    ['a wrong duration', { url, timeout: 'soon' }, /timeout must be .* got 'soon'/],
    ['an idleTimeout of 0', { url, idleTimeout: 0 }, /idleTimeout must be .* or Infinity/],
    ['resources that are no list', { url, resources: 7 }, /resources must be a list/],
  ])('rejects %s', (_, options, message) => {
    const build = (): unknown => sqlLock(options as SqlLockOptions);
    expect(build).toThrow(LockConfigurationError);
    expect(build).toThrow(message);
  });

  it('rejects a client as a pool when it is built', () => {
    const factory = sqlLock({ pool: new Client() });
    expect(() => factory({ strategy: 'sql', get: () => undefined as never })).toThrow(/pool must be a Pool/);
  });

  it.each([
    ['a pool', new Pool(), /must be a DataSource of TypeORM/],
    ['one of SQLite', { driver: { options: { type: 'sqljs' } } }, /has the type 'sqljs', but locks need/],
  ])('rejects %s as a data source when it is built', (_, dataSource, message) => {
    const factory = sqlLock({ dataSource });
    expect(() => factory({ strategy: 'sql', get: () => undefined as never })).toThrow(message);
  });

  it.each<[SqlLockOptions, object]>([
    [
      { type: 'postgres', options: { url, ssl: 'false' } },
      { url, options: { ssl: false } },
    ],
    [{ url: undefined, type: 'postgres', options: { host: 'db' } }, { options: { host: 'db' } }],
    [
      { url, options: { ssl: { rejectUnauthorized: 'false' } } },
      { url, options: { ssl: { rejectUnauthorized: false } } },
    ],
  ])('tells the driver what %j means', (options, source) => {
    sqlLock(options);
    expect(jest.mocked(pg.pgDriver).mock.lastCall).toEqual([
      { ...source, password: expect.any(Function) as unknown },
    ]);
  });

  it('reads its options from text', () => {
    const factory = sqlLock({
      url,
      resources: 'job, tick',
      retryDelay: '20',
      timeout: '3s',
      idleTimeout: '5m',
      createTable: 'no',
    });
    expect(factory({ strategy: 'sql', get: <T>() => undefined as T }).resources).toEqual(['job', 'tick']);
  });

  it('needs only the driver of its database, and names a missing one', async () => {
    jest.doMock('mysql2', () => {
      throw new Error("Cannot find module 'mysql2'");
    });
    jest.doMock('typeorm', () => {
      throw new Error("Cannot find module 'typeorm'");
    });
    await jest.isolateModulesAsync(async () => {
      const { sqlLock: withoutMysql } = await import('./sql-lock.js');
      expect(withoutMysql({ url })).toBeInstanceOf(Function);
      expect(() => withoutMysql({ url: 'mariadb://127.0.0.1/shop' })).toThrow(/npm install mysql2/);
    });
  });
});
