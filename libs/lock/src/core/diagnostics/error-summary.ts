/** Summarizes the error of a job for its record and the dashboard. The message is left out, because it may contain personal data. */
import type { JobRun } from '../../contracts/job-record.js';

/** Reduces a thrown value to its class name and error code, which is all that the record of a job stores about an error. */
export function summarizeError(thrown: unknown): NonNullable<JobRun['error']> {
  if (thrown === undefined || thrown === null) return { class: String(thrown) };
  try {
    const { constructor, code } = thrown as { constructor?: unknown; code?: unknown };
    const name = typeof constructor === 'function' ? constructor.name.slice(0, 64) : '';
    return { class: name || 'Error', ...(isCode(code) && { code }) };
  } catch {
    // Reading `constructor` or `code` of the thrown value has run a getter that threw.
    return { class: 'Error' };
  }
}

/** Formats an error summary for people: `QueryFailedError 23505`. */
export function errorText({ class: name, code }: NonNullable<JobRun['error']>): string {
  return code === undefined ? name : `${name} ${code}`;
}

/**
 * Whether a value looks like an error code, such as `ECONNRESET`, `23505` or `auth/user-not-found`. A sentence, an address or a long number
 * is not stored, because it may be personal data.
 */
function isCode(code: unknown): code is string | number {
  if (typeof code !== 'string' && !Number.isInteger(code)) return false;
  return /^[\w./-]{1,64}$/.test(String(code)) && String(code).replace(/\D/g, '').length <= 6;
}
