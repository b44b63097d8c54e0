/** Compiles a decorator's key, such as `'stock:<id>'`, once per method, and builds the actual keys from the arguments of each call. */
import { types } from 'node:util';
import { LockConfigurationError, LockKeyError } from '../../contracts/lock-error.js';
import {
  checkKey,
  escapeSegment,
  missingValueSegmentOf,
  isOverlong,
  printable,
} from '../../contracts/keys/lock-key.js';
import { Logger } from '../../utils/logger.js';
import { hexOfObjectId } from '../../contracts/keys/mongo-object-id.js';
import { storedKey } from '../../contracts/keys/stored-key.js';
import { distinctKeys } from '../call/call-keys.js';
import type { LockKey, LockKeyFunction } from './lock-decorator-types.js';
import type { NamedParameter } from './parameter-names.js';

/** The key of one method, compiled when its class is defined, and resolved at every call. */
export interface MethodKey {
  /** The key templates as written. Undefined if the key is a function. */
  readonly template: string | undefined;
  /** The {@link KeyTemplate.resource} of each template that has one. */
  readonly resources: readonly string[];
  /**
   * Builds the keys for one call from the instance and the arguments.
   *
   * @param normalizes - whether all spellings of a value must be one lock
   * @throws {LockKeyError} the arguments make no key.
   */
  resolve(self: object, args: readonly unknown[], normalizes?: boolean): readonly string[];
}

/**
 * Compiles the first argument of `@DistributedLock`: a template, a list of templates, or a function.
 *
 * @throws {LockConfigurationError} the key is empty, or a template does not fit the method.
 */
export function compileKey(key: LockKey, owner: TemplateOwner): MethodKey {
  if (typeof key === 'function') return keyOfFunction(key, owner);
  const sources: readonly unknown[] = typeof key === 'string' ? [key] : Array.isArray(key) ? key : [];
  if (sources.length === 0) throw noKey(key, owner);
  const templates = sources.map((source) => {
    if (typeof source !== 'string' || source === '') throw noKey(source, owner);
    return compileKeyTemplate(source, owner);
  });
  const unclear = templates.filter(({ source }) => hidesValue(source));
  return {
    template: templates.map(({ source }) => source).join(', '),
    resources: templates.map(({ resource }) => resource).filter((resource) => resource !== undefined),
    resolve(self, args, normalizes = false) {
      const keys = templates.map((template) => template.resolve(self, args));
      if (unclear.length === 0 || !normalizes || keys.some(isOverlong)) return keys;
      const stored = keys.map((each) => storedKey(each));
      const plain = unclear.map((template) => template.resolve(self, args, storedKey));
      return [...keys, ...plain.filter((each) => !stored.includes(storedKey(each)))];
    },
  };
}

/**
 * Whether a key template has a placeholder whose value would escape normalization. Keys are normalized so that `order:042` and `order:42`
 * are one lock. That fails in templates like these:
 * - `invoice:2027-<n>` gives `invoice:2027-042`, which looks like a date, and keeps its zero.
 * - In `<tenant>:stock`, the value looks like a fixed name, and keeps its capitals.
 *
 * A call with such a template locks two keys. One has the normalized value. The other is the key as written, which a key function of
 * another method would produce.
 */
function hidesValue(source: string): boolean {
  return /(?<!:)<|>[^:]/.test(source) && !/^<[^<>]*>$/.test(source);
}

function noKey(key: unknown, { label }: TemplateOwner): LockConfigurationError {
  const got = key === '' ? 'an empty string' : Array.isArray(key) ? 'an empty list' : String(key);
  return new LockConfigurationError(
    `The key of ${label} is ${got}. Say what is locked: 'stock:<id>', a list of such templates, or a function of the arguments.`,
  );
}

function keyOfFunction(key: LockKeyFunction, { label }: TemplateOwner): MethodKey {
  const call = key as (...args: unknown[]) => unknown;
  return {
    template: undefined,
    resources: [],
    resolve(_self, args) {
      const result = call(...args);
      const keys: readonly unknown[] = Array.isArray(result) ? result : [result];
      if (keys.length === 0)
        throw new LockKeyError(
          `The key function of ${label} returned an empty list, so nothing would be locked.`,
        );
      // Silences the promise of an async key function. `checkedKey` throws for such a function below, and the process would end if the
      // promise then rejected unhandled.
      for (const each of keys)
        if (typeof each === 'object' && types.isPromise(each)) each.catch(() => undefined);
      const gap = keys === result ? keys.findIndex((each) => !each) : -1;
      if (gap >= 0)
        throw new LockKeyError(
          `The key function of ${label} returned a list with ${JSON.stringify(keys[gap])} at index ${gap}. Leave a missing ` +
            'key out of the list, as with keys.filter(Boolean).',
        );
      return distinctKeys(keys, label).map((each) => checkedKey(each, label));
    },
  };
}

function checkedKey(key: unknown, label: string): string {
  if (typeof key !== 'string') {
    if (hexOfObjectId(key) !== undefined) {
      throw new LockKeyError(
        `The key function of ${label} returned an ObjectId, not a string. ` +
          'Put it behind the name of what is locked, as in `order:${id}`.',
      );
    }
    throw new LockKeyError(
      `The key function of ${label} returned ${typeof key === 'object' && key !== null && 'then' in key ? 'a promise' : typeof key}, ` +
        'not a string. It must return a key, or a list of keys, at once.',
    );
  }
  const forgotten = isOverlong(key) ? undefined : missingValueSegmentOf(key);
  if (forgotten !== undefined) {
    throw new LockKeyError(
      `The key function of ${label} returned '${printable(key)}', where a segment is ${forgotten === '' ? 'empty' : forgotten}, ` +
        'so all such calls would share one lock. Pass a value, or throw where there is none.' +
        (/^\w+$/.test(forgotten)
          ? ` If "${forgotten}" is real text, use a template such as 'user:<name>', which accepts it.`
          : ''),
      { key: printable(key) },
    );
  }
  return key;
}

export interface KeyTemplate {
  /** As written, for example `stock:<id>`. */
  readonly source: string;
  /** The template's prefix, such as `stock` for `stock:<id>`. Undefined if the prefix has a placeholder, as in `<tenant>:stock`. */
  readonly resource: string | undefined;
  /**
   * Fills in the placeholders. `spell` transforms each value first.
   *
   * @throws {LockKeyError} a placeholder has no value that can be used in a key.
   */
  resolve(self: object, args: readonly unknown[], spell?: (value: string) => string): string;
}

/** The method that a key belongs to. */
export interface TemplateOwner {
  /** For example `StockService.decrease`. */
  readonly label: string;
  /**
   * The method's parameters, which a placeholder such as `<id>` can name. Undefined if the method's source can't be read.
   *
   * `DistributedLockInterceptor` passes 'properties' instead. Its placeholders name properties of the HTTP request, as in `<user.id>`.
   */
  readonly parameters: readonly NamedParameter[] | 'properties' | undefined;
}

/** Where the value of a placeholder is: a path from the instance, or from an argument. */
interface Placeholder {
  readonly text: string;
  readonly from: 'this' | number;
  readonly path: readonly string[];
}

const PLACEHOLDER = /<([^<>]*)>/g;
const SEGMENT_OF_PATH = /^(?:[\p{ID_Start}$_][\p{ID_Continue}$\u200c\u200d]*|\d+)$/u;

/** One part of a placeholder's path into an HTTP request. Hyphens are allowed for the names of headers, as in `<headers.x-tenant>`. */
const SEGMENT_IN_REQUEST = /^[\p{ID_Start}$_\d][\p{ID_Continue}$-]*$/u;

/**
 * Reads a template such as `stock:<id>` and compiles it for one method.
 *
 * - `<id>` is the parameter of that name, also one that is destructured; `<order.sku>` a property of it;
 * - `<0>` is the first argument, `<0.sku>` a property of it;
 * - `<this.tenant>` is a property of the instance.
 *
 * An ObjectId is its hex text. Values are escaped, so that user input can't make the key of another lock.
 *
 * @throws {LockConfigurationError} the template is malformed, or names no parameter of the method.
 */
export function compileKeyTemplate(source: string, owner: TemplateOwner): KeyTemplate {
  const literals: string[] = [];
  const placeholders: Placeholder[] = [];
  let end = 0;
  for (const match of source.matchAll(PLACEHOLDER)) {
    literals.push(source.slice(end, match.index));
    placeholders.push(readPlaceholder(match[1] ?? '', source, owner));
    end = match.index + match[0].length;
  }
  literals.push(source.slice(end));
  checkLiterals(literals, source, owner);
  if (placeholders.length === 0) checkBrackets(source, owner);

  const [prefix = '', ...suffixes] = literals;
  return {
    source,
    resource: placeholders.length === 0 || prefix.includes(':') ? prefix.split(':', 1)[0] : undefined,
    resolve(self, args, spell) {
      let key = prefix;
      for (const [position, placeholder] of placeholders.entries()) {
        const value = valueOf(placeholder, self, args, source, owner);
        key += (spell?.(value) ?? value) + suffixes[position];
      }
      return key;
    },
  };
}

function checkLiterals(literals: readonly string[], source: string, owner: TemplateOwner): void {
  const text = literals.join('');
  if (/[<>]/.test(text)) {
    throw malformed(source, owner, 'has a "<" or ">" without its partner', 'Write a placeholder as <id>.');
  }
  if (/[{}]/.test(text)) {
    // Braces throw, because 'stock:{id}' would silently be one lock for all calls.
    throw malformed(
      source,
      owner,
      'has braces, which are no placeholders',
      'Write <id>, or use a function for such a key.',
    );
  }
  if (literals.slice(1, -1).some((between) => !between.includes(':'))) {
    // '<a>-<b>' would give the same key for the values '1-2' and '3' as for '1' and '2-3'.
    throw malformed(
      source,
      owner,
      'has two placeholders in one segment, so that different values could make the same key',
      "Put a ':' between them, as in 'stock:<warehouse>:<id>'.",
    );
  }
  // A placeholder's value is never empty, so '0' can stand in for each value in these checks.
  if (literals.join('0').split(':').includes('')) {
    throw malformed(source, owner, 'has an empty segment', "Write segments as in 'stock:<id>'.");
  }
  try {
    checkKey(literals.join('0'));
  } catch (cause) {
    throw malformed(source, owner, 'can never be a key', cause instanceof Error ? cause.message : '');
  }
}

/**
 * Warns of forgotten angle brackets, such as the key `'order:id'` on a method with the parameter `id`. This doesn't throw, because a fixed
 * key such as `'report:day'` may match a parameter's name by chance.
 */
function checkBrackets(source: string, owner: TemplateOwner): void {
  if (!source.includes(':') || owner.parameters === 'properties') return;
  const names = owner.parameters?.map(({ name }) => name) ?? [];
  const meant = source.replace(/\/?:[$#]?([^:/]+)/g, (segment, name: string) =>
    names.includes(name) ? `:<${name}>` : segment,
  );
  if (meant === source) return;
  const { message } = malformed(
    source,
    owner,
    'names a parameter without its brackets, so that all calls share one lock',
    `Write '${meant}', or () => '${source}' if one lock for all is what you want.`,
  );
  new Logger('DistributedLock').warn(message);
}

function readPlaceholder(text: string, source: string, owner: TemplateOwner): Placeholder {
  if (owner.parameters === 'properties') return readProperty(text, source, owner);
  const [first = '', ...path] = text.split('.');
  if (![first, ...path].every((part) => SEGMENT_OF_PATH.test(part))) {
    throw malformed(
      source,
      owner,
      `has the placeholder <${text}>, which is neither a name nor a path`,
      'Placeholders are <id>, <order.sku>, <0> or <this.tenant>; use a function for anything else.',
    );
  }
  if (first === 'this') {
    if (path.length > 0) return { text, from: 'this', path };
    throw malformed(source, owner, 'has <this>, which is an object', 'Name a property of it: <this.tenant>.');
  }
  if (/^\d+$/.test(first)) return { text, from: Number(first), path };

  const parameter = owner.parameters?.findLast(({ name }) => name === first);
  if (parameter === undefined) throw unknownParameter(first, source, owner, owner.parameters);
  if (!parameter.rest) return { text, from: parameter.index, path: [...parameter.path, ...path] };

  const [position = '', ...rest] = path;
  if (/^\d+$/.test(position)) return { text, from: parameter.index + Number(position), path: rest };
  throw malformed(
    source,
    owner,
    `has <${text}>, but "${first}" is a list of arguments`,
    `Name one of them, as <${first}.0>, or lock them all with a function that returns a list of keys.`,
  );
}

function readProperty(text: string, source: string, owner: TemplateOwner): Placeholder {
  const path = text.split('.');
  if (path.every((part) => SEGMENT_IN_REQUEST.test(part)) && !/^(?:\d|this$)/.test(path[0] ?? '')) {
    return { text, from: 0, path };
  }
  throw malformed(
    source,
    owner,
    `has the placeholder <${text}>, which is no property of a request`,
    'Placeholders are properties of the request: <user.id>, <params.id> or <headers.x-tenant>; use a function for anything else.',
  );
}

function unknownParameter(
  name: string,
  source: string,
  owner: TemplateOwner,
  parameters: readonly NamedParameter[] | undefined,
): LockConfigurationError {
  if (parameters === undefined) {
    return malformed(
      source,
      owner,
      `names the parameter <${name}>, but the method's source can't be read`,
      'Name the argument by its position, as <0>, or use a function.',
    );
  }
  const names = parameters.map((parameter) => parameter.name);
  return malformed(
    source,
    owner,
    `names the parameter <${name}>, which the method does not have`,
    (names.length === 0 ? 'It has no parameters. ' : `It has: ${names.join(', ')}. `) +
      'If the code is bundled, minified or compiled to old JavaScript, names can change: name the argument by its position, as <0>.',
  );
}

function malformed(
  source: string,
  { label }: TemplateOwner,
  problem: string,
  step: string,
): LockConfigurationError {
  return new LockConfigurationError(`The key '${source}' of ${label} ${problem}. ${step}`);
}

function valueOf(
  placeholder: Placeholder,
  self: object,
  args: readonly unknown[],
  source: string,
  owner: TemplateOwner,
): string {
  let parent: unknown;
  let value: unknown = placeholder.from === 'this' ? self : args[placeholder.from];
  let spelling: string | undefined;
  for (const property of placeholder.path) {
    parent = value;
    if (value === null || value === undefined) break;
    value = (value as Record<string, unknown>)[property];
    if (value === undefined) spelling = adviceOnSpelling(parent, property);
  }
  // In `<order.customer.id>`, `customer` may be an ObjectId, whose `id` is its bytes, or a populated Mongoose document, whose `id` is the
  // hex text. Both must give the same lock.
  const segment = segmentOf(value) ?? (placeholder.path.at(-1) === 'id' ? hexOfObjectId(parent) : undefined);
  if (segment !== undefined) return segment;
  const reason =
    typeof value === 'object' && value !== null
      ? 'whose text may differ for one row, or be the same for all'
      : 'so all such calls would share one lock';
  throw new LockKeyError(
    `<${placeholder.text}> in the key '${source}' of ${owner.label} is ${describe(value)}, ${reason}. ` +
      (adviceOnId(placeholder, value, parent) ?? spelling ?? adviceOnValue(placeholder, value, owner)),
  );
}

/** The text of a value in a key. Undefined for a value that can't be used in a key, such as an empty string or a plain object. */
function segmentOf(value: unknown): string | undefined {
  switch (typeof value) {
    case 'string':
      if (isOverlong(value)) return value;
      return value === '' ? undefined : escapeSegment(value);
    case 'number':
      return Number.isFinite(value) ? String(value) : undefined;
    case 'bigint':
    case 'boolean':
      return String(value);
    default:
      return hexOfObjectId(value);
  }
}

function describe(value: unknown): string {
  if (value === '') return 'an empty string';
  if (value === null || value === undefined || typeof value === 'number') return String(value);
  if (typeof value !== 'object') return `a ${typeof value}`;
  const type = (Object.getPrototypeOf(value) as object | null)?.constructor;
  return type === undefined || type === Object ? 'an object' : `an object (${type.name})`;
}

const ID_NAMES = ['_id', 'id'];

/** Suggests a placeholder that would work for this call: `<order.id>` for an entity in `<order>`, or `_id` where `id` is missing. */
function adviceOnId({ text, from, path }: Placeholder, value: unknown, parent: unknown): string | undefined {
  const idOf = (object: unknown, name: string): string | undefined => {
    if (typeof object !== 'object' || object === null) return undefined;
    const id = ID_NAMES.find((each) => segmentOf((object as Record<string, unknown>)[each]) !== undefined);
    return id && `${name}.${id}`;
  };
  let other = idOf(value, text);
  if (value === undefined && ID_NAMES.includes(path.at(-1) ?? '') && text.includes('.')) {
    const name = text.slice(0, text.lastIndexOf('.'));
    other = segmentOf(parent) === undefined ? idOf(parent, name) : name;
  }
  return (
    other && `Write <${other}> if that is its id${from === 'this' ? '' : ', or use a function as the key'}.`
  );
}

/**
 * Suggests `productId` or `product_id` if the template's `productID` is missing. The advice names only another spelling of the template's
 * own word, because the property names of a row or a request can be personal data. No getter runs.
 */
function adviceOnSpelling(object: unknown, wanted: string): string | undefined {
  if (typeof object !== 'object' || object === null) return undefined;
  if (types.isProxy(object) || ArrayBuffer.isView(object) || wanted in object) return undefined;
  const plain = (name: string): string => name.replace(/[_-]/g, '').toLowerCase();
  const other = Object.getOwnPropertyNames(object).find(
    (name) => name.length <= 2 * wanted.length && plain(name) === plain(wanted),
  );
  return other === undefined
    ? adviceOnSpelling(Object.getPrototypeOf(object), wanted)
    : `The object has no ${wanted}, but it has ${other}. Use the same spelling in the key and the object.`;
}

function adviceOnValue({ from, text }: Placeholder, value: unknown, { parameters }: TemplateOwner): string {
  const isObject = typeof value === 'object' && value !== null;
  // The advice for `<this.…>` can't be a key function, because a key function gets only the arguments, and not the instance.
  if (from === 'this' && value === undefined) return 'Set the property before the call.';
  if (from === 'this' && isObject) return 'Name a property or a getter that has its id as text.';
  if (value === undefined && parameters === 'properties') {
    const advice =
      'Let a guard or a middleware set it, or refuse requests without it: the key is made after the guards and before the pipes.';
    return text.includes('.')
      ? advice
      : `For the route's :${text}, write <params.${text}>. <${text}> is request.${text}. ${advice}`;
  }
  if (value === undefined) {
    return (
      "Pass a value in the call. The key can't see default values of parameters, so pass those too, or use a function " +
      'as the key: @DistributedLock((id = 1) => `stock:${id}`).'
    );
  }
  if (types.isDate(value)) {
    return 'Say how exactly it counts with a function: (day: Date) => `report:${day.toISOString().slice(0, 10)}`.';
  }
  if (types.isPromise(value)) return 'Await it before the call.';
  if (Array.isArray(value)) return 'Use a function as the key, which returns a list of keys.';
  if (types.isUint8Array(value)) {
    return "Use a function as the key: (id: Uint8Array) => `order:${Buffer.from(id).toString('hex')}`.";
  }
  if (isObject) return 'Use a function as the key, which returns text that is always the same for one row.';
  return 'A key needs a string that is not empty, a finite number, a bigint, a boolean or an ObjectId.';
}
