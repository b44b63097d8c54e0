import { changesMoreThanSettings, SETTINGS } from './connection-settings';

it.each([
  ['postgres', "SET app.tenant = 'a'; SET SESSION search_path TO a", ['app.tenant', 'search_path'], false],
  ['postgres', '/* hook */ SET LOCAL ROLE a', ['role'], false],
  ['postgres', 'SET SESSION AUTHORIZATION a', ['role', 'session_authorization'], false],
  ['postgres', "SELECT set_config($1, 'a', false)", ['app.user'], false],
  ['postgres', 'SET TRANSACTION READ ONLY', [], false],
  ['postgres', "SELECT '; SET role a'", [], false],
  ['postgres', "UPDATE users SET role = 'a'", [], true],
  ['postgres', 'SELECT set_tenant($1)', [], true],
  ['mysql', "SET @tenant = '@text =', @user := ?", ['@tenant', '@user'], false],
  ['mysql', 'SET @@sql_mode = ?', [], true],
  ['postgres', "SELECT set_config('app.' || $1, 'a', true)", [undefined], true],
  ['mysql', 'SET @tenant = ?, time_zone = ?', ['@tenant'], true],
  ['mysql', 'SELECT @Tenant := ?', ['@tenant'], true],
  ['mysql', 'USE acme', ['the default database'], false],
] as const)('finds the settings of %s in %s', (family, sql, names, changesMore) => {
  expect(SETTINGS[family].namesIn(sql, ['app.user'])).toEqual(names);
  expect(changesMoreThanSettings(sql, family)).toBe(changesMore);
});
