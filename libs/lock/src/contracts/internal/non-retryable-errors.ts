/** Refusals that a test has asked for. They end even the long wait of an event, which asks again after any other. */
import type { LockError } from '../lock-error.js';
import { processGlobal } from '../../utils/process-global.js';

const finalRefusals = processGlobal('final-refusals', () => new WeakSet<object>());

export function asFinalRefusal(error: LockError): LockError {
  finalRefusals.add(error);
  return error;
}

export function isFinalRefusal(error: unknown): boolean {
  return finalRefusals.has(error as object);
}
