/**
 * Looks up the locks and the `@ExclusiveJob` of a method, including those that the method inherits. A decorator can't decide this by
 * itself, because `@Cron` may stand above the lock, or on an override in a subclass.
 */
import { declaredJobOf, type DeclaredJob } from '../../core/decorators/exclusive-job.decorator.js';
import type { LockedMethod } from '../../core/decorators/locked-method-registry.js';
import { methodsOf, classOf } from '../setup/provider-discovery.js';
import { isScheduled } from './cron/nest-schedule-adapter.js';

/** The locks of a method. The locks from the object's own class come first, beginning with the lowest decorator. */
export function locksOf(instance: object, propertyKey: string | symbol): readonly LockedMethod[] {
  return methodsOf(classOf(instance)).filter((each) => each.propertyKey === propertyKey);
}

/** The `@ExclusiveJob` of a method. Undefined if there is none, or if an override has replaced it with a lock of its own. */
export function jobOf(instance: object, propertyKey: string | symbol): DeclaredJob | undefined {
  const job = declaredJobOf(instance, propertyKey);
  return job !== undefined && locksOf(instance, propertyKey).includes(job.lock) ? job : undefined;
}

/**
 * The `@ExclusiveJob` of a method, but only if a single server must run the method at each scheduled time. That is the case if the method
 * has `@Cron` or `@Interval`, and no `oncePerTick: false`.
 */
export function tickJobOf(instance: object, propertyKey: string | symbol): DeclaredJob | undefined {
  const job = jobOf(instance, propertyKey);
  return job !== undefined && job.ticks !== 'never' && isScheduled(instance, propertyKey) ? job : undefined;
}

/** The class that declares a method of an object. For an inherited method, that is a parent class. */
export function declaringClassOf(instance: object, propertyKey: string | symbol): object {
  let owner = Object.getPrototypeOf(instance) as object;
  while (!Object.hasOwn(owner, propertyKey) && Object.getPrototypeOf(owner) !== null)
    owner = Object.getPrototypeOf(owner) as object;
  return owner.constructor;
}
