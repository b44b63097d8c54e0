/**
 * What the decorators of one method make of it, together with those that it inherits. That is known only once its class is
 * complete, because `@Cron` may stand above the lock, or on an override.
 */
import { declaredJobOf, type DeclaredJob } from '../../core/decorators/exclusive-job.decorator.js';
import type { LockedMethod } from '../../core/decorators/locked-method-registry.js';
import { methodsOf } from '../setup/provider-discovery.js';
import { classOf } from '../setup/provider-discovery.js';
import { isScheduled } from './cron/nest-schedule.js';

/** The locks of a method. Those of its own class come first, from the lowest decorator up. */
export function locksOf(instance: object, propertyKey: string | symbol): readonly LockedMethod[] {
  return methodsOf(classOf(instance)).filter((each) => each.propertyKey === propertyKey);
}

/** Undefined without `@ExclusiveJob`, and if an override has replaced that by a lock of its own. */
export function jobOf(instance: object, propertyKey: string | symbol): DeclaredJob | undefined {
  const job = declaredJobOf(instance, propertyKey);
  return job !== undefined && locksOf(instance, propertyKey).includes(job.lock) ? job : undefined;
}

/** The job of a method that runs once per tick. */
export function tickJobOf(instance: object, propertyKey: string | symbol): DeclaredJob | undefined {
  const job = jobOf(instance, propertyKey);
  return job !== undefined && job.ticks !== 'never' && isScheduled(instance, propertyKey) ? job : undefined;
}

/** The class whose method an object has. */
export function declarerOf(instance: object, propertyKey: string | symbol): object {
  let owner = Object.getPrototypeOf(instance) as object;
  while (!Object.hasOwn(owner, propertyKey) && Object.getPrototypeOf(owner) !== null)
    owner = Object.getPrototypeOf(owner) as object;
  return owner.constructor;
}
