import { carriers, runCarried, type Carried } from '../../../transactions/carriers.js';
import type { Manager } from '../private-members.js';

/**
 * The manager for the callback of a nested `transaction()`. TypeORM passes the outer one, whose queries go by the async context. This
 * one puts them into its savepoint, also from a callback with another context, such as that of a stream or a limiter. So do its
 * repositories and query builders.
 *
 * It is a proxy that only calls the outer manager in that context. So its `queryRunner` is the one that subscribers see.
 */
export function savepointManager(manager: Manager, carried: Carried): Manager {
  const proxies = new WeakMap<object, object>();
  const carry = (value: unknown): unknown => {
    // Managers, repositories and query builders all have this member.
    if (typeof value !== 'object' || value === null || (value as Manager).queryRunner !== manager.queryRunner)
      return value;
    if (!proxies.has(value)) proxies.set(value, new Proxy(value, { get }));
    return proxies.get(value);
  };
  function get(target: object, name: string | symbol): unknown {
    const member: unknown = Reflect.get(target, name);
    // The `target` of a repository is the class of its entity.
    if (typeof member !== 'function' || name === 'constructor' || name === 'target')
      return name === 'manager' ? carry(member) : member;
    return (...args: unknown[]) =>
      carry(runCarried(carried, (): unknown => Reflect.apply(member, target, args)));
  }
  const handle = carry(manager) as Manager;
  carriers.set(handle, carried);
  return handle;
}
