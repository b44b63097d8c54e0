import { ownValue } from '../../../utils/provider-proxies.js';
import { currentFrame, nodesOf, runInside, type TreeNode } from '../../../core/call-tree/frames.js';
import {
  handleRegistry,
  levelOf,
  runInHandleTarget,
  type HandleTarget,
} from '../../../transactions/handle-registry.js';
import { throughHandle } from '../../../transactions/tenants/setting-owners.js';
import type { Manager } from '../internals/private-members.js';

/**
 * Creates the manager for the callback of a nested `transaction()`. TypeORM would pass the outer manager, whose queries find their
 * savepoint by the async context. That fails in a callback with another context, such as that of a stream or a rate limiter. The queries of
 * this manager, and of its repositories and query builders, go into its savepoint from any context.
 *
 * The manager is a proxy that only calls the outer manager in the savepoint's context. Its `queryRunner` is the same object that
 * subscribers see, unless that property is read from a callback with another context.
 */
export function savepointManager(manager: Manager, carried: HandleTarget): Manager {
  const proxies = new WeakMap<object, object>();
  /**
   * Whether a value belongs to the outer manager. A manager or query builder has its `queryRunner`, and a repository or runner its
   * `manager`.
   */
  const isHandle = (value: unknown): value is object => {
    if (typeof value !== 'object' || value === null) return false;
    // The value may be an entity from `create()` or `merge()`, whose getters must not run. For example, reading a lazy relation changes
    // what `save()` stores.
    const read = 'createQueryBuilder' in value || 'startTransaction' in value ? Reflect.get : ownValue;
    return read(value, 'queryRunner') === manager.queryRunner || read(value, 'manager') === manager;
  };
  const proxyOf = (target: object): object => {
    return proxies.getOrInsertComputed(target, () => new Proxy(target, { get }));
  };
  const carry = (value: unknown): unknown => (isHandle(value) ? proxyOf(value) : value);
  function get(target: object, name: string | symbol): unknown {
    const member: unknown = Reflect.get(target, name);
    if (name === 'manager') return carry(member);
    if (name === 'queryRunner' && isHandle(member) && isElsewhere(carried)) {
      handleRegistry.set(proxyOf(member), carried);
      return proxyOf(member);
    }
    // The `target` of a repository is a function, but no method: it is the class of the entity.
    if (typeof member !== 'function' || name === 'constructor' || name === 'target') return member;
    return (...args: unknown[]) => {
      const { transaction, savepoint = transaction.root } = carried;
      const apply = (): unknown => Reflect.apply(member, target, args);
      const call = (): unknown =>
        runInHandleTarget(carried, () => throughHandle(savepoint, transaction.level, apply));
      return carry(
        transaction.isOpen || transaction.begunBy !== 'lock' ? call() : runInside(THROUGH_ENDED, call),
      );
    };
  }
  const handle = carry(manager) as Manager;
  handleRegistry.set(handle, carried);
  return handle;
}

const THROUGH_ENDED: TreeNode = { kind: 'step', isOver: false };

/** Whether the running code is inside a method of a {@link savepointManager} that was called after the end of a call's transaction. */
export function isThroughEndedManager(): boolean {
  return nodesOf(currentFrame()).includes(THROUGH_ENDED);
}

/** Whether the savepoint is open, and the running code is outside it. */
function isElsewhere(carried: HandleTarget): boolean {
  return carried.savepoint?.state === 'open' && levelOf(carried) !== carried.transaction.level;
}
