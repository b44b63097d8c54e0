import { requireChosen } from './chosen-databases';
import { sharedMariadb, sharedMysql, sharedPostgres } from './shared-server';

const choose = (TEST_DATABASES: string, CI = '') =>
  jest.replaceProperty(process, 'env', { ...process.env, TEST_DATABASES, CI });

afterEach(() => jest.restoreAllMocks());

describe('TEST_DATABASES', () => {
  it.each([
    ['postgres', 'mysql', sharedPostgres],
    ['mariadb', 'postgres,mysql', sharedMariadb],
    ['mysql', 'mariadb', sharedMysql],
  ])('leaves out %s if it is %s', async (database, chosen, start) => {
    choose(chosen);
    await expect(start()).rejects.toMatchObject({
      name: 'NotRun',
      message: `TEST_DATABASES leaves out ${database}.`,
    });
  });

  it.each([
    ['names it', 'postgres, MySQL', ''],
    ['is empty', '', ''],
    ['is set in CI', 'postgres', 'true'],
  ])('keeps a database if it %s', (_title, chosen, ci) => {
    choose(chosen, ci);
    expect(() => requireChosen('mysql')).not.toThrow();
  });

  it('refuses an unknown name', () => {
    choose('pg');
    expect(() => requireChosen('postgres')).toThrow('Choose from postgres, mariadb, mysql');
  });
});
