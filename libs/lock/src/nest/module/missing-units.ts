import { valueOf } from '../../contracts/settings.js';

/**
 * Warns of bare numbers that look like seconds, minutes or hours: 2, 30 or 3600, but not 500 or 30000. They are no errors, because
 * earlier releases start with them. A short `ttl` has a warning of its own.
 *
 * @param written - the options as the user wrote them, so that `'300ms'` passes
 * @param durations - outside jobs, a user may well mean a short `waitTime` or `holdAtLeast`
 */
export function missingUnits(
  where: string,
  written: object = {},
  durations: readonly string[] = ['holdAtMost'],
): readonly string[] {
  return durations.flatMap((option) => {
    const value = Number(valueOf(Reflect.get(written, option), 'number'));
    const isHoursInSeconds = value > 0 && value <= 86_400 && value % 3_600 === 0;
    const isSlip = isHoursInSeconds || (value % 250 !== 0 && (value < 1_000 || value % 60 === 0));
    // These two are usual waits.
    if (option === 'waitTime' && [100, 200].includes(value)) return [];
    if (!isSlip) return [];
    return `${where} has ${option}: ${value}, which means ${value} milliseconds. Write the unit that you mean, such as '${value}s' or '${value}ms'.`;
  });
}
