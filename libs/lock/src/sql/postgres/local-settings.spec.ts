import * as fc from 'fast-check';
import { localSettingsOf, MODES } from './local-settings';

describe('the local settings of a statement', () => {
  it.each([
    [
      "SELECT set_config('app.a', f(1, ')'), TRUE), pg_catalog.SET_CONFIG ( 'App.B'::text, 'it''s', 't')",
      ['app.a', 'app.b'],
    ],
    ['SELECT set_config($1, $1, $2), set_config($1::text, $1, $3)', ['app.bound']],
    ["SELECT set_config('app.a', 'true', false); SET app.b = 1; SET SESSION app.c = 1", []],
    ["SELECT set_config('app.a', '1', random() > 0.5)", ['app.a']],
    [
      "SELECT set_config('app.' || $1, '1', true), set_config(name, value, true) FROM t",
      [undefined, undefined],
    ],
    [
      'set /* why */ local "app.a" to 1; SET LOCAL app."b".c=1; SET LOCAL ROLE admin',
      ['app.a', 'app.b.c', 'role'],
    ],
    [
      "SET LOCAL TIME ZONE 'UTC'; SET LOCAL SCHEMA 'a'; SET LOCAL session.id = 1",
      ['timezone', 'search_path', 'session.id'],
    ],
    ['SET TRANSACTION READ ONLY; SET LOCAL transaction_read_only = on', [MODES, MODES]],
    ["DO $$ BEGIN EXECUTE 'SET LOCAL ROLE ' || f(); END $$", ['role', undefined]],
    ["UPDATE t SET local = 'SET LOCAL a.b = 1' -- set_config('a.c', '1', true)", []],
    ["DO $$ BEGIN PERFORM set_config('app.a', '1', true); END $$", ['app.a']],
    ["DO $x$ BEGIN EXECUTE format('SET LOCAL %I = 1', 'a.b'); END $x$", [undefined]],
    ['INSERT INTO t (local) VALUES (1) ON CONFLICT DO NOTHING', []],
  ])('are read from %s', (sql, names) => {
    expect(localSettingsOf(sql, ['app.bound', true, false])).toEqual(names);
  });

  it('are read from parameters in any letter case', () => {
    const sql = "SELECT set_config($1, '1', true), set_config('app.b', '1', $2)";
    expect(localSettingsOf(sql, ['App.Tenant', 'FALSE'])).toEqual(['app.tenant']);
  });

  it('are found whatever their value is', async () => {
    const pieces = fc.constantFrom(
      "''",
      '"',
      ', false)',
      '(',
      '--',
      '/*',
      '$$',
      '\\',
      '\n',
      ';',
      'SET LOCAL b',
    );
    const isFound = fc.property(fc.array(pieces), (value) => {
      expect(localSettingsOf(`SELECT set_config('a.a', '${value.join('')}', true)`, [])).toEqual(['a.a']);
    });
    await fc.assert(isFound, { seed: 1 });
  });
});
