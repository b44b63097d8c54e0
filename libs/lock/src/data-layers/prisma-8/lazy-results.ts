import { runAt } from '../../core/call-tree/frames.js';
import { addContext, type AmbientContext } from '../../core/context/ambient-contexts.js';
import { hasMethods } from '../../utils/private-members.js';
import { processGlobal } from '../../utils/process-global.js';
import { wrapMethod } from '../../utils/wrap-method.js';

/**
 * Makes `outsideLocks()` work with the lists of Prisma 8, for the whole process. In `await outsideLocks(() => logs.createAll(rows))`,
 * Prisma sends the query only when the result is read, which happens back inside the locked call.
 */
export function readLazyResultsOutside(): void {
  processGlobal('prisma-8-results', () => addContext(LAZY_RESULTS));
}

const LAZY_RESULTS: AmbientContext = {
  leave(work, from) {
    const result = work();
    if (from !== undefined && hasMethods(result, 'then', 'toArray', 'firstOrThrow'))
      readOutside(result as object as AsyncIterable<unknown>);
    return result;
  },
};

/** Wraps the two ways to read a result. `then()` and `first()` call `toArray()`. */
function readOutside(result: AsyncIterable<unknown>): void {
  const outside = (read: () => unknown): unknown => runAt(undefined, read);
  const iterate = result[Symbol.asyncIterator].bind(result);
  wrapMethod(result, 'toArray', outside);
  result[Symbol.asyncIterator] = () => {
    const rows = iterate();
    wrapMethod(rows, 'next', outside);
    return rows;
  };
}
