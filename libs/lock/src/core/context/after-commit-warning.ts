/**
 * Warns when many `afterCommit()` callbacks pile up inside one long locked call. For example, a locked job commits thousands of small
 * transactions, and each registers a callback. No callback runs until the job releases its lock, because a callback may need the same lock.
 * Meanwhile each callback takes about 10 KB, and a crash loses them all.
 */
import { Logger } from '../../utils/logger.js';
import type { CallNode } from '../call-tree/frames.js';

const MAX_QUIET_FOLLOW_UPS = 1_000;

const counts = new WeakMap<CallNode, number>();
const warnedLabels = new Set<string>();

/** Counts an `afterCommit()` callback whose transaction is committed, but which still waits for the outer `call` to end. */
export function noteWaitingFor(call: CallNode): void {
  counts.set(call, (counts.get(call) ?? 0) + 1);
}

/**
 * Warns once per method if too many callbacks wait for `call`. Only a new `afterCommit()` triggers this check, so a job that registers all
 * its callbacks in one big last step gets no warning.
 */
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
