import type { JobRun } from '../../contracts/job-record.js';

/** Looks like a name. Other text may be a message in the wrong place. */
const NAME = /^[\p{L}\p{N}_$.:/-]{1,64}$/u;

/** What a record keeps of anything that was thrown. */
export function errorFacts(thrown: unknown): NonNullable<JobRun['error']> {
  const isName = (text: unknown): text is string => typeof text === 'string' && NAME.test(text);
  try {
    const { constructor, code } = (thrown ?? {}) as { constructor?: { name?: unknown }; code?: unknown };
    const name = thrown === undefined || thrown === null ? String(thrown) : constructor?.name;
    const hasCode = isName(code) || Number.isFinite(code);
    return { class: isName(name) ? name : 'Error', ...(hasCode && { code: code as string | number }) };
  } catch {
    // A getter has thrown.
    return { class: 'Error' };
  }
}
