import { setImmediate } from 'node:timers/promises';

/**
 * The real `setImmediate`, saved when the library loads. A test's fake timers replace the export of
 * `node:timers/promises`, which would stop every commit, rollback and release that awaits it.
 */
export const nextImmediate: () => Promise<void> = setImmediate;
