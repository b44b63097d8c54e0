import 'reflect-metadata';
import { findProgram } from '../databases/find-program';
import { readLaunchSettings } from './launch-settings';

describe('readLaunchSettings', () => {
  it('prefers an installed PostgreSQL when nothing is set', () => {
    expect(readLaunchSettings({ LOCK_STRATEGY: '', POSTGRES_URL: '', POSTGRES_KIND: '' })).toEqual({
      POSTGRES_KIND: findProgram('postgres') ? 'server' : 'embedded',
    });
  });

  it('names every mistake, with the values that it may have', () => {
    expect(() => readLaunchSettings({ LOCK_STRATEGY: 'zookeeper', POSTGRES_KIND: 'sqlite' })).toThrow(
      'LOCK_STRATEGY must be one of: none, memory, redis, quorum, sql, typeorm, but it is "zookeeper"\n' +
        '  - POSTGRES_KIND must be one of: server, embedded, but it is "sqlite"',
    );
  });
});
