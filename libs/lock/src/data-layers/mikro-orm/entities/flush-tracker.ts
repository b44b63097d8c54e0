/**
 * Tracks which units of work are flushing right now. Their change sets don't show that: `computeChangeSets()` leaves change sets without a
 * flush, and a queued flush begins with the change sets of the flush before it.
 */
import type { UnitOfWork } from '@mikro-orm/core';

const committing = new WeakSet<UnitOfWork>();
const heldBack = new WeakSet<UnitOfWork>();

/**
 * Runs a flush (`commit()` of the unit of work), and marks the unit as flushing until it ends. A second flush meanwhile needs no mark of
 * its own, because MikroORM queues it into the first.
 */
export function trackCommit<T>(unit: UnitOfWork, commit: () => Promise<T>): Promise<T> {
  if (committing.has(unit)) return commit();
  committing.add(unit);
  return commit().finally(() => committing.delete(unit));
}

/** Records that a flush is waiting for a locked call, so that the call doesn't wait for the flush in turn, which would deadlock. */
export function trackWaitingFlush(unit: UnitOfWork, wait: Promise<void>): Promise<void> {
  heldBack.add(unit);
  return wait.finally(() => heldBack.delete(unit));
}

/** Whether a flush has found changes, and has not ended yet. */
export function isWriting(unit: UnitOfWork): boolean {
  return (
    committing.has(unit) &&
    !heldBack.has(unit) &&
    unit.getChangeSets().length + unit.getCollectionUpdates().length > 0
  );
}
