import { ownValue } from '../../../utils/provider-proxies.js';
import { currentFrame, nodesOf, runInside, type TreeNode } from '../../../core/call-tree/frames.js';
import {
  handleRegistry,
  levelOf,
  runInHandleTarget,
  type HandleTarget,
} from '../../../transactions/handle-registry.js';
import { runThroughHandle } from '../../../transactions/tenants/setting-owners.js';
import type { Manager } from '../internals/private-members.js';

/**
 * Creates the manager for the callback of a nested `transaction()`. TypeORM would pass the outer manager, whose queries find their
 * savepoint by the async context. That fails in a callback with another context, such as that of a stream or a rate limiter. The queries of
 * this manager, and of its repositories and query builders, go into its savepoint from any context.
 *
 * The manager is a proxy that only calls the outer manager in the savepoint's context. Its `queryRunner` is the same object that
 * subscribers see, unless that property is read from a callback with another context.
 */
export function savepointManager(manager: Manager, handleTarget: HandleTarget): Manager {
  const proxies = new WeakMap<object, object>();
  /**
   * Whether a value sends its queries through the outer `manager`, and so needs a proxy that leads them into the savepoint. Managers and
   * query builders are recognised by their `queryRunner`, and repositories and runners by their `manager`.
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
  const proxyIfHandle = (value: unknown): unknown => (isHandle(value) ? proxyOf(value) : value);
  function get(target: object, name: string | symbol): unknown {
    const member: unknown = Reflect.get(target, name);
    if (name === 'manager') return proxyIfHandle(member);
    if (name === 'queryRunner' && isHandle(member) && isOutsideSavepoint(handleTarget)) {
      handleRegistry.set(proxyOf(member), handleTarget);
      return proxyOf(member);
    }
    // The `target` of a repository is a function, but no method: it is the class of the entity.
    if (typeof member !== 'function' || name === 'constructor' || name === 'target') return member;
    return (...args: unknown[]) => {
      const { transaction, savepoint = transaction.root } = handleTarget;
      const apply = (): unknown => Reflect.apply(member, target, args);
      const call = (): unknown =>
        runInHandleTarget(handleTarget, () => runThroughHandle(savepoint, transaction.level, apply));
      return proxyIfHandle(
        transaction.isOpen || transaction.begunBy !== 'lock' ? call() : runInside(ENDED_MANAGER_CALL, call),
      );
    };
  }
  const handle = proxyIfHandle(manager) as Manager;
  handleRegistry.set(handle, handleTarget);
  return handle;
}

const ENDED_MANAGER_CALL: TreeNode = { kind: 'step', isOver: false };

/** Whether the running code is inside a method of a {@link savepointManager} that was called after the end of a call's transaction. */
export function isThroughEndedManager(): boolean {
  return nodesOf(currentFrame()).includes(ENDED_MANAGER_CALL);
}

/**
 * Whether the running code has lost the async context of a nested transaction whose savepoint is still open. That happens, for example, in
 * a callback of a stream.
 */
function isOutsideSavepoint(handleTarget: HandleTarget): boolean {
  return handleTarget.savepoint?.state === 'open' && levelOf(handleTarget) !== handleTarget.transaction.level;
}
