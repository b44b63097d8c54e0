import type { JobRun } from '../../contracts/job-record.js';

/** What a record keeps of anything that was thrown. */
export function errorFacts(thrown: unknown): NonNullable<JobRun['error']> {
  if (thrown === undefined || thrown === null) return { class: String(thrown) };
  try {
    const { constructor, code } = thrown as { constructor?: unknown; code?: unknown };
    const name = typeof constructor === 'function' ? constructor.name.slice(0, 64) : '';
    return { class: name || 'Error', ...(isCode(code) && { code }) };
  } catch {
    // A getter has thrown.
    return { class: 'Error' };
  }
}

/** For people: `QueryFailedError 23505`. */
export function errorText({ class: name, code }: NonNullable<JobRun['error']>): string {
  return code === undefined ? name : `${name} ${code}`;
}

/** `ECONNRESET`, `23505` or `auth/user-not-found`. A sentence, an address or a long number may be users' data. */
function isCode(code: unknown): code is string | number {
  if (typeof code !== 'string' && !Number.isInteger(code)) return false;
  return /^[\w./-]{1,64}$/.test(String(code)) && String(code).replace(/\D/g, '').length <= 6;
}
