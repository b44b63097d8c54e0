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
 * The manager for the callback of a nested `transaction()`. TypeORM passes the outer one, whose queries go by the async context. This
 * one puts them into its savepoint, also from a callback with another context, such as that of a stream or a limiter. So do its
 * repositories and query builders.
 *
 * It is a proxy that only calls the outer manager in that context. Its `queryRunner` is the very one that subscribers see, unless
 * it is read from such a callback.
 */
export function savepointManager(manager: Manager, carried: HandleTarget): Manager {
  const proxies = new WeakMap<object, object>();
  /** Managers and query builders have the query runner. Repositories and query runners have the manager. */
  const isHandle = (value: unknown): value is object => {
    if (typeof value !== 'object' || value === null) return false;
    // `create()` and `merge()` return entities, whose getters must not run. That of a lazy relation changes what `save()` stores.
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
    // The `target` of a repository is the class of its entity.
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

/** Whether the running code has called such a manager after the end of a call's transaction. */
export function isThroughEndedManager(): boolean {
  return nodesOf(currentFrame()).includes(THROUGH_ENDED);
}

/** Whether the savepoint is open, and the running code is outside it. */
function isElsewhere(carried: HandleTarget): boolean {
  return carried.savepoint?.state === 'open' && levelOf(carried) !== carried.transaction.level;
}
