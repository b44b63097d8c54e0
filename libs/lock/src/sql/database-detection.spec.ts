import { databaseOfVersion } from './database-detection.js';

describe('the database of a version', () => {
  it.each([
    ['PostgreSQL 15.18 on x86_64-pc-linux-gnu', 'PostgreSQL'],
    ['5.7.0 MariaDB', 'MariaDB'],
    ['8.0.29', 'MySQL'],
    ['8.0.36-28', 'MySQL'],
    ['8.4.2-log', 'MySQL'],
    ['10.0.0', 'MySQL'],
  ])('takes %s for %s', (version, name) => {
    expect(databaseOfVersion(version, 'typeormLock()').name).toBe(name);
  });

  it.each([
    ['5.7.44', 'too old'],
    ['8.0.3', 'too old'],
    ['8.0.11-TiDB-v7.5.0', "MySQL's protocol"],
    ['8.0.40-Vitess', "MySQL's protocol"],
    ['CockroachDB CCL v24.1.0', "PostgreSQL's protocol"],
    ['v1.1.3', 'no SQL for it'],
  ])('refuses %s with its reason', (version, reason) => {
    expect(() => databaseOfVersion(version, 'clsTransactions()')).toThrow(
      new RegExp(`${version}.*${reason}.*remove transaction: true`),
    );
  });
});
