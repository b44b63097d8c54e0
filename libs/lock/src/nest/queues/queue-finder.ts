/**
 * Finds the BullMQ and Bull queues of an application. A queue is found if it is a provider, or is in a field of a provider or controller.
 * The field may also hold an array, a `Map`, a `Set` or a plain object of queues, as in `private readonly queues = { mails: new
 * Queue('mails') }`.
 */
import { types } from 'node:util';
import type { ModulesContainer } from '@nestjs/core';
import { attempt, ownValue } from '../../utils/provider-proxies.js';
import { providedObjectsOf } from '../setup/provider-discovery.js';
import { packageOf, type Queue, type QueuePackage } from './bull-adapters.js';

/**
 * How many items of one array, `Map`, `Set` or object are searched for BullMQ and Bull queues. A cache with millions of entries would
 * otherwise slow the startup.
 */
const MAX_SEARCHED_ENTRIES = 1_000;

/**
 * Plain objects that have too many properties to search them all for BullMQ and Bull queues, such as a large cache. Later searches skip
 * these objects, because just listing a million keys takes half a second.
 */
const oversized = new WeakSet<object>();

export function findQueues(modules: ModulesContainer): ReadonlyMap<Queue, QueuePackage> {
  const providers = new Set(providedObjectsOf(modules));
  const fields = new Set(providers.values().flatMap(objectsIn));
  const entries = fields.values().filter(isCollection).flatMap(objectsIn);
  const queues = new Map<Queue, QueuePackage>();
  for (const value of [...providers, ...fields, ...entries]) {
    const found = attempt(() => packageOf(value));
    if (found !== undefined) queues.set(value as Queue, found);
  }
  return queues;
}

/**
 * Whether a value is an array, a `Map`, a `Set` or a plain object. Proxies are skipped, because a proxy provider of nestjs-cls may throw
 * outside a request.
 */
function isCollection(value: object): boolean {
  if (types.isProxy(value)) return false;
  const prototype = Reflect.getPrototypeOf(value);
  return isList(value) || prototype === null || Reflect.getPrototypeOf(prototype) === null;
}

function isList(value: object): value is { values(): IteratorObject<unknown> } {
  return Array.isArray(value) || types.isMap(value) || types.isSet(value);
}

/** The objects among the fields or entries of `owner`. Getters are not read, because a getter may open a connection. */
function objectsIn(owner: object): readonly object[] {
  if (ArrayBuffer.isView(owner) || oversized.has(owner)) return [];
  const values = attempt(() => {
    const all = isList(owner)
      ? owner.values()
      : Iterator.from(Object.keys(owner)).map((name) => ownValue(owner, name));
    return all.take(MAX_SEARCHED_ENTRIES).toArray();
  });
  if (values?.length === MAX_SEARCHED_ENTRIES && !isList(owner)) oversized.add(owner);
  return (values ?? []).filter((value) => typeof value === 'object' && value !== null);
}
