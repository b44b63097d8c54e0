/**
 * Makes a call or a flush wait for entities that another call or flush is using. The wait lasts as long as the other one takes, unless the
 * two may be waiting for each other.
 */
import { setTimeout } from 'node:timers/promises';
import type { EntityManager } from '@mikro-orm/core';
import { nextImmediate } from '../../../utils/next-immediate.js';
import { Logger } from '../../../utils/logger.js';
import { callsAround } from '../../../core/call/holding-call.js';
import { currentFrame, type Wait } from '../../../core/call-tree/frames.js';
import { isInCycle, MAX_STANDSTILL_MS, noteWait, standstillOf } from '../../../core/call-tree/wait-graph.js';
import { TABLE_NAME } from '../lock-table.schema.js';
import { isBeingFlushed, metaOf } from '../private-members.js';
import type { CallEntities } from './call-entities.js';
import { isWriting } from './flush-tracker.js';

/** `setTimeout` is saved when this module is loaded, so that a test's fake timers don't stall a locked call. */
const pause = setTimeout;

/**
 * Waits for another locked call to end, because the running code needs entities that this other call is using. Resolves to true when the
 * other call has ended. Gives up, and resolves to false, if the two may be deadlocked:
 *
 * - The other call waits for a lock that the running code holds.
 * - A query of the other call waits for a row that the transaction of `em` has locked.
 * - The other call has spent half of its `waitTime` waiting for some lock, whose holder may be waiting for the running code. A flush
 *   doesn't give up for this reason, because it would have to fail. A locked call does, because it can go on with an empty identity map.
 *
 * A deadlock goes unnoticed if the other call's method awaits the running code. So a long wait logs a warning.
 */
export async function waitForCall(
  { node, ended }: CallEntities,
  waiter: 'call' | 'flush',
  em: EntityManager,
): Promise<boolean> {
  const held = callsAround().flatMap(({ holds, isHolding }) =>
    isHolding ? holds.map(({ granted }) => granted.key) : [],
  );
  const wait: Wait = { blockers: () => (node === undefined ? [] : [node]) };
  const isStuck = (): boolean => {
    const now = performance.now();
    const wanted = [...(node?.waits ?? [])].flatMap(({ atStore }) => atStore ?? []);
    return (
      isInCycle(wait) ||
      wanted.some(({ key }) => held.includes(key)) ||
      (waiter === 'call' && wanted.some(({ askedAt, waitTime }) => now - askedAt > waitTime / 2))
    );
  };
  const forget = noteWait(currentFrame(), wait);
  const startedAt = performance.now();
  let [hasEnded, hasWarned, wake] = [false, false, (): void => undefined];
  void ended.promise.then(() => ((hasEnded = true), wake()));
  const timer = setInterval(() => wake(), CHECK_INTERVAL_MS);
  try {
    for (let checks = 1; ; checks += 1) {
      if (!hasEnded) await new Promise<void>((resolve) => (wake = resolve));
      if (hasEnded || isStuck()) return hasEnded;
      const isInQuery = (node?.runningSteps ?? 0) > 0;
      if (isInQuery && checks % CHECKS_PER_QUESTION === 0 && (await blocksLockedCall(em))) return hasEnded;
      if (hasWarned || standstillOf(wait, startedAt) < MAX_STANDSTILL_MS) continue;
      hasWarned = true;
      new Logger('DistributedLock').warn(
        `A ${waiter} waits for ${node?.label ?? 'a locked call'}, which has the entities of the same request and has sent no query for ` +
          `${MAX_STANDSTILL_MS / 1_000} s. If that method awaits the ${waiter}, neither ends: start the ${waiter} inside the method, or after it.`,
      );
    }
  } finally {
    clearInterval(timer);
    forget();
  }
}

const CHECK_INTERVAL_MS = 50;
/**
 * While code waits for another locked call, it checks for a deadlock every `CHECK_INTERVAL_MS`. Only every 20th check also queries the
 * database. That is once per second, as in PostgreSQL's own deadlock detection.
 */
const CHECKS_PER_QUESTION = 20;

/**
 * Asks PostgreSQL whether the transaction of `em` blocks a locked call, to detect a deadlock. A locked call's database session is
 * recognized by its use of the table `distributed_lock`. Always false on MySQL and MariaDB, where `innodb_lock_wait_timeout` ends such a
 * deadlock.
 */
async function blocksLockedCall(em: EntityManager): Promise<boolean> {
  const tx = em.getTransactionContext<object>();
  if (tx === undefined || em.getPlatform().getDefaultSchemaName() === undefined) return false;
  const sql = `WITH RECURSIVE blocked (pid) AS (
      SELECT pg_backend_pid() UNION
      SELECT l.pid FROM pg_locks l, blocked b WHERE NOT l.granted AND b.pid = ANY (pg_blocking_pids(l.pid))
    ) SELECT 1 FROM blocked JOIN pg_locks USING (pid) WHERE pid <> pg_backend_pid() AND relation = to_regclass('${TABLE_NAME}')`;
  return ((await em.getConnection('write').execute(sql, [], 'all', tx)) as unknown[]).length > 0;
}

/**
 * Waits until no flush is writing these entities, because MikroORM would leave them out of a second flush meanwhile. It polls, because
 * MikroORM emits no event when a flush fails.
 *
 * Resolves to true once the flushes have ended. Resolves to false if it gives up, or if it is called from a hook of such a flush.
 *
 * @param mayBlock - whether the running code has a transaction, whose row locks may block the flush. If so, the wait gives up after 30
 *   seconds.
 */
export async function waitForFlushes(
  em: EntityManager,
  entities: readonly object[],
  mayBlock: boolean,
): Promise<boolean> {
  const unit = em.getUnitOfWork(false);
  const isFlushing = (): boolean => isWriting(unit) || entities.some(isBeingFlushed);
  // Waits for one turn of the event loop, because a flush that has just passed its `beforeFlush` event can't be detected earlier.
  await nextImmediate();
  if (!isFlushing()) return true;
  if (isInsideFlush(em, entities[0])) return false;
  while (!mayBlock && isWriting(unit)) await pause(2);
  // Waits for the running flushes, but only for a limited time, because the wait might never end. For example, if loading an entity has
  // thrown, MikroORM marks that entity as being flushed for ever.
  const startedAt = performance.now();
  while (isFlushing() && performance.now() - startedAt < MAX_STANDSTILL_MS) await pause(2);
  return !isFlushing();
}

/**
 * Whether the running code is inside a flush, as in a hook. MikroORM has no public API for that, but it never flushes automatically inside
 * a flush. So this persists the entity in a throwaway fork, and asks whether an automatic flush is due.
 */
function isInsideFlush(em: EntityManager, entity: object): boolean {
  const unit = em.fork().getUnitOfWork(false);
  unit.persist(entity, undefined, { cascade: false });
  return !unit.shouldAutoFlush(metaOf(entity));
}
