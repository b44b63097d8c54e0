/**
 * Checks the contract of a method with `batch`: its last argument is a list, and it returns one result per item, in the order of the items.
 */
import { inspect, types as kinds } from 'node:util';
import { canEmptyContext } from '../../utils/empty-async-context.js';
import type { BatchMethod, BatchPart } from '../call/call-spec.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { parseSetting } from '../../contracts/options/text-settings.js';
import type { BatchOption } from './lock-decorator-types.js';
import { parameterNames, parametersInClass } from './parameter-names.js';

/** A method as the decorator finds it. */
interface Declared {
  readonly target: object;
  readonly propertyKey: string | symbol;
  readonly method: (...args: never[]) => unknown;
  readonly label: string;
}

const SIGNATURE = 'as in sell(id: number, orders: Order[]): Promise<Sale[]>';

/** Returns the options without `batch`. A value that is no object is returned as it is, so that the check of the options throws for it. */
export function withoutBatch<Options extends BatchOption>(settings: Options): Omit<Options, 'batch'> {
  if (typeof settings !== 'object' || settings === null) return settings;
  const others = { ...settings };
  Reflect.deleteProperty(others, 'batch');
  return others;
}

export function batchKeepsNoWrites(label: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} has both batch and noRollbackFor. All callers of one run would get the error, although some of their items were ` +
      'stored. Remove noRollbackFor, and return a refusal as the result of its item instead of throwing it.',
  );
}

/**
 * Validates the option `batch`, and wraps the method in a check of its results. Returns undefined for a method without `batch`.
 *
 * @throws {LockConfigurationError} the size is out of its range, or the method takes no list.
 */
export function batchMethodOf(
  size: unknown,
  declared: Declared,
  apply: (self: object, args: unknown[]) => Promise<unknown>,
): BatchMethod | undefined {
  // Only undefined switches batching off. An empty string is rejected below, because the method expects a list and would get one item.
  if (size === undefined) return undefined;
  const { label } = declared;
  const maxItems = parseSetting(size, 'number');
  if (typeof maxItems !== 'number' || !Number.isSafeInteger(maxItems) || maxItems < 1) {
    throw new LockConfigurationError(
      `${label}: batch must be the most items of one run, a whole number from 1, got ${inspect(size)}.`,
    );
  }
  if (!mayTakeList(declared)) {
    throw new LockConfigurationError(
      `${label} has batch, so its last parameter must be its list, ${SIGNATURE}.`,
    );
  }
  if (!canEmptyContext()) {
    throw new LockConfigurationError(
      `${label} has batch, but this runtime can't run a method outside its caller's async context. Use Node 26, or drop the option.`,
    );
  }
  return {
    maxItems,
    async run(self, others, items) {
      const list = [...items];
      const results = await apply(self, [...others, list]);
      if (Array.isArray(results) && results.some(isThenable)) await refusePromises(results, label);
      return checkedResults(results, items, list, label);
    },
  };
}

/** Whether the method's last parameter may be a list. False only if the method's source or its decorator metadata proves otherwise. */
function mayTakeList({ target, propertyKey, method }: Declared): boolean {
  const types = Reflect.getOwnMetadata('design:paramtypes', target, propertyKey) as unknown[] | undefined;
  if (types?.length === 0 || [String, Number, Boolean, Date].includes(types?.at(-1) as never)) return false;
  const declared = parametersInClass(target, propertyKey);
  if (declared !== undefined) return declared.length > 0 && declared.at(-1)?.type !== 'RestElement';
  const last = parameterNames(target, propertyKey, method)?.at(-1);
  // A rest parameter can't be the list. But a method that takes only `(...args)` is accepted, because that is probably another decorator's
  // wrapper, which hides the real parameters. The check of the parameter types above still covers the real method.
  return last?.rest !== true || last.index === 0;
}

/**
 * Splits a call's arguments into its list of items and the other arguments.
 *
 * @throws {LockConfigurationError} the last argument is no list.
 */
export function batchPartOf(
  method: BatchMethod,
  self: object,
  args: readonly unknown[],
  label: string,
): BatchPart {
  const list = args.at(-1);
  if (Array.isArray(list)) return { method, self, otherArgs: args.slice(0, -1), items: Array.from(list) };
  throw new LockConfigurationError(
    `${label} has batch, so its last argument must be an array, got ${typeOf(list)}. Pass one item as [item], and the list last.`,
  );
}

function isThenable(value: unknown): boolean {
  return typeof (value as Partial<PromiseLike<unknown>> | null | undefined)?.then === 'function';
}

/**
 * Throws because a batch method has returned promises among its results. First waits for those promises, so that their work ends inside the
 * lock and its transaction. Other thenables, such as lazy queries, are not started.
 */
async function refusePromises(results: readonly unknown[], label: string): Promise<never> {
  await Promise.allSettled(results.filter(kinds.isPromise));
  throw new LockConfigurationError(
    `${label} has batch, and returned promises among its results. Await them in the method, in a loop or with Promise.all.`,
  );
}

/**
 * Checks that a batch method has returned one result per item, and has not reordered its list.
 *
 * @param list - the copy of the items that the method got
 */
function checkedResults(
  results: unknown,
  items: readonly unknown[],
  list: readonly unknown[],
  label: string,
): readonly unknown[] {
  if (!Array.isArray(results) || results.length !== items.length) {
    throw new LockConfigurationError(
      `${label} has batch, and returned ${Array.isArray(results) ? `${results.length} results` : typeOf(results)} for ${items.length} items. ` +
        'Return an array with one result per item, in their order. A refusal such as "sold out" is a result, too.',
    );
  }
  if (isReordered(list, items)) {
    throw new LockConfigurationError(
      `${label} has batch, and changed the order of its list, so callers could get the results of others. ` +
        'Sort a copy, and return the results in the order of the list.',
    );
  }
  return Array.from(results);
}

function isReordered(list: readonly unknown[], items: readonly unknown[]): boolean {
  if (list.length !== items.length || list.every((item, index) => Object.is(item, items[index])))
    return false;
  const counts = new Map<unknown, number>();
  for (const item of items) counts.set(item, (counts.get(item) ?? 0) + 1);
  for (const item of list) counts.set(item, (counts.get(item) ?? 0) - 1);
  return [...counts.values()].every((count) => count === 0);
}

function typeOf(value: unknown): string {
  return value === undefined || value === null ? String(value) : `a value of type ${typeof value}`;
}
