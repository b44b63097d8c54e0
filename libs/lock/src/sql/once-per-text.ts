import { setImmediate } from 'node:timers';

/** A shorter text is read again in a few microseconds. */
const MIN_LONG_TEXT_CHARS = 10_000;

/**
 * Makes a function that analyzes SQL remember its result for the last long text. Several guards run the same checks on each statement, and
 * each pass over a megabyte of inline values blocks the event loop for a millisecond or more.
 *
 * The text is forgotten in the next pass of the event loop, so that it doesn't stay in memory.
 */
export function oncePerText<Answer>(read: (sql: string) => Answer): (sql: string) => Answer {
  let last: { readonly sql: string; readonly answer: Answer } | undefined;
  return (sql) => {
    if (sql.length < MIN_LONG_TEXT_CHARS) return read(sql);
    if (last === undefined) setImmediate(() => (last = undefined));
    if (last?.sql !== sql) last = { sql, answer: read(sql) };
    return last.answer;
  };
}
