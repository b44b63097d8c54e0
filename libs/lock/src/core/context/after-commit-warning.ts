/**
 * A job without a transaction commits step by step, but the `afterCommit()` of each step waits for the job's lock. Each waiting callback
 * keeps about 10 KB, and a crash loses them all. They can't run earlier, because a callback may need the job's key.
 */
import { Logger } from '../../utils/logger.js';
import type { CallNode } from '../call-tree/frames.js';

const MAX_QUIET_FOLLOW_UPS = 1_000;

const counts = new WeakMap<CallNode, number>();
const warnedLabels = new Set<string>();

/** Counts a follow-up whose transaction is committed, and that waits for the end of a call. */
export function noteWaitingFor(call: CallNode): void {
  counts.set(call, (counts.get(call) ?? 0) + 1);
}

/** Called for each new follow-up, so a job with one big last step gets no warning. Warns once per method. */
export function warnIfManyWaitFor(call: CallNode): void {
  const count = counts.get(call) ?? 0;
  if (count < MAX_QUIET_FOLLOW_UPS || warnedLabels.has(call.label)) return;
  warnedLabels.add(call.label);
  new Logger('DistributedLock').warn(
    `${count} afterCommit() callbacks of committed transactions wait until ${call.label} ends, and are lost if the process ends first. ` +
      'Do their work in that method, after each awaited step. Or write await outsideLocks(() => this.step()), unless the step needs ' +
      'a key of that method.',
  );
}
