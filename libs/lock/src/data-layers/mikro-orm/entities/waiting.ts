/** How a call or a flush waits for entities that are in use. Neither waits for ever, because the user may be waiting for it. */
import { setImmediate, setTimeout } from 'node:timers/promises';
import { wrap, type EntityManager } from '@mikro-orm/core';
import { callsAround } from '../../../core/calls/calls-around.js';
import { currentFrame, type Wait } from '../../../core/tree/frames.js';
import { isInCycle, MAX_STANDSTILL_MS, noteWait } from '../../../core/tree/waits.js';
import type { CallEntities } from './call-entities.js';

/** Read at load, so that the fake timers of a test don't stop a call. */
const [nextTick, pause] = [setImmediate, setTimeout];

/**
 * Resolves to true when the holder has ended, and to false if it may be waiting for the running code:
 *
 * - It wants a key that the running code holds.
 * - It has used half of its `waitTime` for another key, whose holder may want one of ours. Only a call gives up then, because it can
 *   go on alone.
 * - It has sent no query for 30 seconds, and waits for no key.
 */
export async function waitForCall({ node, ended }: CallEntities, waiter: 'call' | 'flush'): Promise<boolean> {
  const held = callsAround().flatMap(({ holds, isHolding }) =>
    isHolding ? holds.map(({ granted }) => granted.key) : [],
  );
  const wait: Wait = { blockers: () => (node === undefined ? [] : [node]) };
  let activeAt = performance.now();
  const isStuck = (): boolean => {
    const now = performance.now();
    const wanted = [...(node?.waits ?? [])].flatMap(({ atStore }) => atStore ?? []);
    activeAt = wanted.length > 0 ? now : Math.max(activeAt, node?.activeAt ?? 0);
    return (
      isInCycle(wait) ||
      wanted.some(({ key }) => held.includes(key)) ||
      (waiter === 'call' && wanted.some(({ askedAt, waitTime }) => now - askedAt > waitTime / 2)) ||
      now - activeAt > MAX_STANDSTILL_MS
    );
  };
  const forget = noteWait(currentFrame(), wait);
  let timer: NodeJS.Timeout | undefined;
  try {
    return await new Promise<boolean>((resolve) => {
      void ended.promise.then(() => resolve(true));
      timer = setInterval(() => isStuck() && resolve(false), CHECK_INTERVAL_MS);
    });
  } finally {
    clearInterval(timer);
    forget();
  }
}

const CHECK_INTERVAL_MS = 50;

/**
 * Waits for the running flushes of these entities, because MikroORM leaves an entity out of a second flush meanwhile. A failed flush has
 * no event, so this asks again and again. Resolves to false in a hook of such a flush, and after 30 seconds.
 */
export async function waitForFlushes(em: EntityManager, entities: readonly object[]): Promise<boolean> {
  const unit = em.getUnitOfWork(false);
  const isFlushing = (): boolean =>
    unit.getChangeSets().length + unit.getCollectionUpdates().length > 0 ||
    entities.some((entity) => wrap(entity, true).__processing);
  // A flush that has just passed its `beforeFlush` shows only after that.
  await nextTick();
  if (isFlushing() && isInsideFlush(em, entities[0])) return false;
  const startedAt = performance.now();
  while (isFlushing() && performance.now() - startedAt < MAX_STANDSTILL_MS) await pause(2);
  return !isFlushing();
}

/** MikroORM never flushes by itself inside a flush. That is its only public sign of one. */
function isInsideFlush(em: EntityManager, entity: object): boolean {
  const unit = em.fork().getUnitOfWork(false);
  unit.persist(entity, undefined, { cascade: false });
  return !unit.shouldAutoFlush(wrap(entity, true).__meta);
}
