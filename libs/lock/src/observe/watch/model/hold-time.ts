/** Chooses the time that the dashboard shows for comparison with a lock's holder. */
import type { HoldTime, Span } from './dashboard.types.js';

/** A time counts as usual only if it is the median of at least this many calls, so that a single hang is never usual. */
export const MIN_USUAL_CALLS = 3;

/**
 * For how long a key was held before. Undefined if neither the key nor its template has enough history.
 *
 * @param past - the key's finished calls that the history still has
 * @param ofTemplate - the median of the key's template, such as `stock:<id>`. The template has counted older calls, too.
 * @param isOnlyKey - whether the template has no placeholder, so that its calls are all calls for this key
 */
export function holdTimeOf(
  past: readonly Span[],
  ofTemplate?: number,
  isOnlyKey = false,
): HoldTime | undefined {
  const times = past.toSorted((one, other) => one.to - other.to).map(({ from, to }) => from - to);
  if (times.length >= MIN_USUAL_CALLS)
    return { kind: 'usual', time: times.sort((one, other) => one - other)[(times.length - 1) >> 1] };
  if (isOnlyKey && ofTemplate !== undefined) return { kind: 'usual', time: ofTemplate };
  if (times.length > 0) return { kind: 'last', time: times[0] };
  return ofTemplate === undefined ? undefined : { kind: 'similar keys', time: ofTemplate };
}
