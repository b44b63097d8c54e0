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
 * Creates the `EntityManager` that the callback of a nested `transaction()` gets. Its queries always run in the nested transaction's
 * savepoint. So do those of its repositories and query builders.
 *
 * TypeORM would pass the outer manager, for which the library finds the savepoint in the async context. But that context is lost in some
 * callbacks, such as those of a stream or a rate limiter. So this returns a proxy that restores the context, and then calls the outer
 * manager.
 *
 * The proxy's `queryRunner` is the same object that subscribers see. Only code that has lost the context gets a proxy of that runner.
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

/**
 * Whether the running query comes from the `EntityManager` of a nested `transaction()`, and was made after the locked call's transaction
 * had ended. A write is rejected in that case, because the lock is gone.
 */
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
