import { setImmediate } from 'node:timers';

/** The shortest SQL whose analysis is cached. Shorter SQL can be analyzed again in a few microseconds. */
const MIN_LONG_TEXT_CHARS = 10_000;

/**
 * Makes a function that analyzes SQL remember its result for the last long text. Several guards run the same checks on each statement, and
 * each pass over a megabyte of inline values blocks the event loop for a millisecond or more.
 *
 * The text is forgotten in the next pass of the event loop, so that it doesn't stay in memory.
 */
export function oncePerText<Result>(read: (sql: string) => Result): (sql: string) => Result {
  let last: { readonly sql: string; readonly result: Result } | undefined;
  return (sql) => {
    if (sql.length < MIN_LONG_TEXT_CHARS) return read(sql);
    if (last === undefined) setImmediate(() => (last = undefined));
    if (last?.sql !== sql) last = { sql, result: read(sql) };
    return last.result;
  };
}
