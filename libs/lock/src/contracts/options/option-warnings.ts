/**
 * Warns of options that are valid, but probably not what the user meant:
 *
 * - A duration without a unit that looks like seconds, such as `'30'`. It counts as milliseconds. The number `waitTime: 30` is an
 *   exception: its hint comes in the `LockBusyError`, and not at startup.
 * - Quotes or spaces around a `prefix` or `schema`. They count as part of the name, except that `redisLock()` rejects spaces. Removing them
 *   changes where the locks are stored, so all servers must be stopped first.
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

/** Small durations that get no warning about a missing unit. People really mean these as milliseconds, for short waits and in tests. */
const USUAL_MILLISECONDS = [50, 100, 200];

/**
 * Returns warnings for durations without a unit, which are read as milliseconds, but look like seconds, minutes or hours. For example, 2,
 * 30 and 3600 get a warning, but 0, 500 and 30000 don't.
 *
 * @param written - the options before parsing, so that `'300ms'` gets no warning
 * @param long - the options that are checked even if they are numbers. The others are checked only if they are text, as from an environment
 *   variable, because a small number in code may well be meant as milliseconds.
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
 * Warns of quotes or spaces around a name that decides where locks are stored, such as a `prefix`. The library doesn't remove them, because
 * running servers already keep their locks under that exact name.
 *
 * @param names - for each option, its name or list of names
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
