import { isCi, notRun } from '../not-run';

const DATABASES: readonly string[] = ['postgres', 'mariadb', 'mysql'];

/** Whether it is a database that `TEST_DATABASES` leaves out of the slow tier. CI ignores that variable. */
export function isLeftOut(server: string): boolean {
  const chosen: readonly string[] = process.env.TEST_DATABASES?.toLowerCase().match(/[^\s,]+/g) ?? DATABASES;
  if (isCi() || !DATABASES.includes(server)) return false;
  const unknown = chosen.find((name) => !DATABASES.includes(name));
  if (unknown !== undefined)
    throw new Error(`TEST_DATABASES has "${unknown}". Choose from ${DATABASES.join(', ')}.`);
  return !chosen.includes(server);
}

/** Reports a test of the slow tier as not run if its database is left out. */
export function requireChosen(database: 'postgres' | 'mariadb' | 'mysql'): void {
  if ('IS_SLOW_TIER' in globalThis && isLeftOut(database)) notRun(`TEST_DATABASES leaves out ${database}.`);
}
