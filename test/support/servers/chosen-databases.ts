import { isCi, notRun } from '../not-run';

const DATABASES = ['postgres', 'mariadb', 'mysql'] as const;

/** Reports a test of the slow tier as not run if `TEST_DATABASES` leaves its database out. CI ignores that variable. */
export function requireChosen(database: (typeof DATABASES)[number]): void {
  const chosen: readonly string[] = process.env.TEST_DATABASES?.toLowerCase().match(/[^\s,]+/g) ?? DATABASES;
  if (isCi() || !('IS_SLOW_TIER' in globalThis)) return;
  const unknown = chosen.find((name) => !DATABASES.some((each) => each === name));
  if (unknown !== undefined)
    throw new Error(`TEST_DATABASES has "${unknown}". Choose from ${DATABASES.join(', ')}.`);
  if (!chosen.includes(database)) notRun(`TEST_DATABASES leaves out ${database}.`);
}
