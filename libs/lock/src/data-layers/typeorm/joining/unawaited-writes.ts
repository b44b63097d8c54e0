/**
 * Keeps the locks around a write of TypeORM until it has ended, also if its method doesn't await it. Otherwise the next holder
 * would read before it. A write is heard where it is asked for, because its first query may come after the method's end.
 */
import { isRead } from '../../../sql/statements.js';
import { callsAround } from '../../../core/calls/calls-around.js';
import { PERSISTING, type Source } from '../private-members.js';

type Methods = Record<string, (this: unknown, ...request: unknown[]) => Promise<unknown>>;

/** @param isNew - whether a prototype is seen for the first time */
export function watchWrites(source: Source, isNew: (part: object) => boolean): void {
  const query = source.query.bind(source);
  // With three parameters, because `typeorm-transactional` counts them.
  source.query = (sql, parameters, runner) => {
    const answer = query(sql, parameters, runner);
    return typeof sql === 'string' && callsAround().length > 0 && !isRead(sql)
      ? keepingLocks(answer)
      : answer;
  };
  for (const kind of ['insert', 'update', 'delete', 'softDelete'] as const) {
    const builders = Object.getPrototypeOf(source.createQueryBuilder()[kind]()) as object;
    if (isNew(builders)) watch(builders, 'execute');
  }
}

export function watchWritesOfManagers(managers: object): void {
  for (const name of [...PERSISTING, 'transaction']) watch(managers, name);
}

function watch(prototype: object, name: string): void {
  const native = (prototype as Methods)[name];
  (prototype as Methods)[name] = function (...request) {
    return keepingLocks(native.apply(this, request));
  };
}

/** Returns another promise, so that Node still reports an error that the application doesn't handle. */
function keepingLocks<T>(write: Promise<T>): Promise<T> {
  const ends = callsAround().flatMap((call) => (call.isHolding ? [call.beginWrite()] : []));
  return ends.length === 0 ? write : write.finally(() => ends.forEach((end) => end()));
}
