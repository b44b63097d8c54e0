import { EventEmitter } from 'node:events';
import { inspect } from 'node:util';
import { LockBusyError, LockConfigurationError, LockUnavailableError } from '../contracts/lock-error.js';
import { maskSecrets, withoutSecrets } from './secrets.js';

const shown = (error: unknown): string =>
  inspect(error, { depth: null, showHidden: true }) + JSON.stringify(error);

describe('maskSecrets', () => {
  it.each([
    ['redis://:hunter2@host:6379', 'redis://***@host:6379'],
    ['got "rediss://app:hun/t#e?r@2@host".', 'got "rediss://***@host".'],
    ['redis://app:12/hunter2@host', 'redis://***@host'],
    ['redis://app:12@hunter2@host', 'redis://***@host'],
    ['postgres://app:hun ter 2@host/shop', 'postgres://***@host/shop'],
    ['redis://hunter2@host', 'redis://***@host'],
    ['redis%3A%2F%2F%3Ahunter2%40host', 'redis%3A%2F%2F***%40host'],
    ['mysql://host/shop?password=hunter2&ssl=true', 'mysql://host/shop?password=***&ssl=true'],
    ["host=db password='hunter 2' user=app", 'host=db password=*** user=app'],
    ['{"password":"hun\\"ter2","db":1}', '{"password":"***","db":1}'],
    ["{ sentinelPassword: 'hunter2' }", "{ sentinelPassword: '***' }"],
  ])('masks %s', (text, masked) => {
    expect(maskSecrets(text)).toBe(masked);
  });

  it.each([
    "Access denied for user 'app'@'localhost' (using password: YES)",
    "Use 'redis://localhost:6379' with @DistributedLock",
    'crawl:https://example.com/@ann',
    'user:ann@example.com',
  ])('leaves %s alone', (text) => {
    expect(maskSecrets(text)).toBe(text);
  });
});

describe('withoutSecrets', () => {
  it('cleans every depth of an error, and keeps its identity', () => {
    const login = Object.assign(new Error('ERR hunter2 is wrong'), {
      command: { name: 'hello', args: ['3', 'AUTH', 'app', 'hunter2'] },
    });
    const cause = new AggregateError([Object.assign(new Error('no node'), { lastNodeError: login })]);
    const error = new LockUnavailableError(login.message, { cause });
    expect(shown(error)).not.toContain('hunter2');
    expect(error.message).toContain('ERR *** is wrong');
    expect(error.cause).toBe(cause);
  });

  it('changes no object that is in use, and keeps a client readable', () => {
    const options = { nested: { password: 'hunter2' } };
    const client = Object.assign(new EventEmitter(), { options });
    const error = withoutSecrets(Object.assign(new Error('failed'), { options, client }));
    expect(shown(error)).not.toContain('hunter2');
    expect(options.nested.password).toBe('hunter2');
    expect(error.client).toBe(client);
  });

  it('ends on an error that is its own cause', () => {
    const error = new Error('redis://:hunter2@host');
    error.cause = error;
    expect(shown(withoutSecrets(error).stack)).not.toContain('hunter2');
  });
});

describe('an error of the library', () => {
  it('masks a setting without a scheme, but no key that looks like one', () => {
    expect(new LockConfigurationError('Got "app:hunter2@host".').message).toBe('Got "***@host".');
    const key = 'user:ann@example.com';
    expect(new LockBusyError({ key, waited: 0 }).message).toContain(key);
  });
});
