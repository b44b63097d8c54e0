/** The settings in which applications keep a tenant: all of PostgreSQL, and the user variables of MySQL and MariaDB. */
import { mayCallAny } from './functions.js';
import { readSettings, settingsOf, writeSettings } from './postgres/local-settings.js';
import { isRead, statementsOf, type SqlFamily } from './statements.js';

export type Setting = readonly [name: string, value: unknown];

export interface SettingsDialect {
  /** Matches a single statement that changes such settings. */
  readonly setter: RegExp;
  namesIn(sql: string, parameters: readonly unknown[]): readonly string[];
  /** Answers one row, with the columns `v0`, `v1` and so on. */
  read(names: readonly string[]): string;
  write(settings: readonly Setting[]): readonly [sql: string, parameters?: readonly unknown[]];
}

export const SETTINGS: Readonly<Record<SqlFamily, SettingsDialect>> = {
  postgres: {
    setter: /^(?:SET|SELECT\s+(?:pg_catalog\.)?set_config)\b/i,
    namesIn: settingsOf,
    read: readSettings,
    write: (settings) => [writeSettings(settings as readonly [string, string | null][])],
  },
  mysql: {
    setter: /^SET\s+@\w/i,
    namesIn: (sql) =>
      statementsOf(sql, 'mysql')
        .filter((statement) => SETTINGS.mysql.setter.test(statement))
        .flatMap((statement) => statement.match(/(?<!@)@[\w.$]+(?=\s*:?=)/g) ?? []),
    read: (names) => `SELECT ${names.map((name, index) => `${name} AS v${index}`).join(', ')}`,
    write: (settings) => [
      `SET ${settings.map(([name]) => `${name} = ?`).join(', ')}`,
      settings.map(([, value]) => value),
    ],
  },
};

/** Whether a text may change anything but such settings. A function may change anything. */
export function changesMoreThanSettings(sql: string, family: SqlFamily): boolean {
  return statementsOf(sql, family).some(
    (statement) => !SETTINGS[family].setter.test(statement) && (mayCallAny(statement) || !isRead(statement)),
  );
}
