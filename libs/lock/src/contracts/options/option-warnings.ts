/**
 * Warns of options that work, but probably not as they were meant. They are no errors, because each may also be right.
 *
 * - A duration without a unit, such as `'30'`, means milliseconds, and gets a warning if it looks like seconds. The number `waitTime: 30`
 *   gets none at startup, but its `LockBusyError` says so.
 * - Quotes and spaces around a `prefix` or `schema` are part of the name, though `redisLock()` rejects spaces. Removing them moves the
 *   locks, so all servers must be stopped for that.
 */
import { Logger } from '../../utils/logger.js';
import { maskSettings } from '../../utils/secrets.js';
import { parseSetting } from './text-settings.js';

/** Durations that are rarely meant to be shorter than a second. */
const LONG_DURATIONS = [
  'holdAtMost',
  'catchUp',
  'shutdownTimeout',
  'timeout',
  'idleTimeout',
  'connectTimeout',
  'connectionWaitTime',
];

const DURATIONS = [...LONG_DURATIONS, 'waitTime', 'holdAtLeast', 'ttl', 'retryDelay', 'nodeTimeout'];

/** Numbers that people really mean as milliseconds, for short waits and for the time limits of tests. */
const USUAL_MILLISECONDS = [50, 100, 200];

/**
 * Warns of bare numbers that look like seconds, minutes or hours: 2, 30 or 3600, but not 0, 500 or 30000.
 *
 * @param written - the options as the user wrote them, so that `'300ms'` passes
 * @param long - the durations that are also checked as numbers. Code may well mean a short time for the others, so only their text
 *   is checked, which comes from the environment.
 */
export function missingUnitWarnings(
  where: string,
  written: object = {},
  long: readonly string[] = LONG_DURATIONS,
): readonly string[] {
  const options = written as Readonly<Record<string, unknown>>;
  const checked = DURATIONS.filter((option) => typeof options[option] === 'string' || long.includes(option));
  return checked.flatMap((option) => {
    const value = Number(parseSetting(options[option], 'number'));
    const isHoursInSeconds = value > 0 && value <= 86_400 && value % 3_600 === 0;
    const isSuspicious = isHoursInSeconds || (value % 250 !== 0 && (value < 1_000 || value % 60 === 0));
    const isUsual = USUAL_MILLISECONDS.includes(value) && !/^(holdAt|catchUp)/.test(option);
    if (!isSuspicious || isUsual) return [];
    return `${where} has ${option}: ${value}, which means ${value} milliseconds. Write the unit that you mean, such as '${value}s' or '${value}ms'.`;
  });
}

/**
 * Warns of quotes and spaces around names that say where locks are kept. They stay, because a running deployment has its locks there.
 *
 * @param names - by option: a name, or a list of them
 */
export function strayQuoteWarnings(
  where: string,
  names: Readonly<Record<string, unknown>>,
): readonly string[] {
  return Object.entries(names).flatMap(([option, given]) =>
    [given]
      .flat()
      .filter((name) => typeof name === 'string' && /^[\s"'`]|[\s"'`]$/.test(name))
      .map(
        (name) =>
          `${where} has ${option}: ${maskSettings(JSON.stringify(name))}, whose quotes or spaces are part of the name. A server that reads ` +
          'it without them can hold the same lock at the same time. Remove them while all servers are stopped.',
      ),
  );
}

/** Logs each warning once. */
export function logOptionWarnings(...warnings: readonly (readonly string[])[]): void {
  for (const warning of new Set(warnings.flat())) new Logger('DistributedLock').warn(warning);
}
