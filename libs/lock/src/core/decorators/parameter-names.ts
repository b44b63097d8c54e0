/** Parses the source of a method to find its parameter names, because JavaScript has no reflection for them. */
import { types } from 'node:util';
import {
  parse,
  type Expression,
  type Function as FunctionNode,
  type MethodDefinition,
  type Pattern,
} from 'acorn';

/** Where a name in a method's parameter list finds its value: an argument, and a path of properties inside it. */
export interface NamedParameter {
  readonly name: string;
  readonly index: number;
  /** Not empty where the parameter is destructured: `{ item: { sku } }` names `sku` at `['item', 'sku']`. */
  readonly path: readonly string[];
  /** True for a rest parameter, whose name stands for the list of all arguments from `index` on. */
  readonly rest: boolean;
}

/**
 * Reads the names of a method's parameters from its source, so that a key template can say `<id>`. Undefined if no source can be read.
 *
 * A decorator below the lock may have replaced the method. That decorator's wrapper has other parameters, or its source is `[native code]`,
 * so the names are then read from the source of the *class*. Otherwise the method's own source is used, because parsing a class takes
 * milliseconds. The method's source is also the fallback if its name is computed, or if the class was compiled to a function.
 */
export function parameterNames(
  target: object,
  propertyKey: string | symbol,
  method: (...args: never[]) => unknown,
): readonly NamedParameter[] | undefined {
  const isStatic = typeof target === 'function';
  const owner: unknown = isStatic ? target : target.constructor;
  const mayBeReplaced =
    typeof owner === 'function' &&
    typeof propertyKey === 'string' &&
    !isDeclaredBy(owner, propertyKey, method);
  const node =
    (mayBeReplaced ? findInClass(owner, propertyKey, isStatic) : undefined) ?? findInFunction(method);
  return node?.params.flatMap((parameter, index) => namesIn(parameter, index, []));
}

/**
 * Whether a function is the method as the class declares it, and not a decorator's wrapper. A wrapper may have the method's `name`, but its
 * source begins with another name, or is not a part of the class's source.
 */
function isDeclaredBy(owner: object, name: string, method: object): boolean {
  if (types.isProxy(method)) return false;
  const source = sourceOf(method);
  return /^(?:async\s+)?([\w$]+)\s*\(/.exec(source)?.[1] === name && sourceOf(owner).includes(source);
}

/** The parameters of a method, read from the source of its class. Undefined if the method can't be found in that source. */
export function parametersInClass(
  target: object,
  propertyKey: string | symbol,
): readonly Pattern[] | undefined {
  const owner: unknown = target.constructor;
  if (typeof owner !== 'function' || typeof propertyKey !== 'string') return undefined;
  return findInClass(owner, propertyKey, false)?.params;
}

/** A parsed method without its body, which would take much memory in the cache. */
interface Signature {
  readonly name: string | undefined;
  readonly isStatic: boolean;
  readonly params: readonly Pattern[];
}

/** Caches the parsed methods of each class, because each placeholder looks them up, and parsing 1,600 lines takes over 10 ms. */
const signatures = new WeakMap<object, readonly Signature[]>();

function findInClass(owner: object, name: string, isStatic: boolean): Signature | undefined {
  const methods = signatures.getOrInsertComputed(owner, () => parseSignatures(owner));
  return methods.findLast((method) => method.isStatic === isStatic && method.name === name);
}

function parseSignatures(owner: object): readonly Signature[] {
  const expression = parseExpression(sourceOf(owner));
  if (expression?.type !== 'ClassExpression') return [];
  return expression.body.body
    .filter((member) => member.type === 'MethodDefinition')
    .filter(({ kind }) => kind === 'method')
    .map((method) => ({ name: nameOf(method), isStatic: method.static, params: method.value.params }));
}

function nameOf({ key, computed }: MethodDefinition): string | undefined {
  if (key.type === 'Literal') return String(key.value);
  return key.type === 'Identifier' && !computed ? key.name : undefined;
}

function findInFunction(method: object): FunctionNode | undefined {
  const source = sourceOf(method);
  // The body is cut off, because parsing it is most of the work. If the first `) {` is not the start of the body, as in a default value,
  // the shortened source doesn't parse, and the whole source is tried. A bound function is not shortened, because it would then parse as a
  // method without parameters.
  const withoutBody = source.endsWith('[native code] }') ? source : source.replace(/\)\s*\{[^]*/, ') {}');
  const expression =
    parseExpression(`{ ${withoutBody} }`) ?? parseExpression(source) ?? parseExpression(`{ ${source} }`);
  if (expression?.type === 'FunctionExpression' || expression?.type === 'ArrowFunctionExpression')
    return expression;
  if (expression?.type !== 'ObjectExpression') return undefined;
  const [property] = expression.properties;
  return property?.type === 'Property' && property.value.type === 'FunctionExpression'
    ? property.value
    : undefined;
}

/** The source code of a class or function. This avoids `value.toString()`, because a class may have a static method of that name. */
function sourceOf(value: object): string {
  return Function.prototype.toString.call(value);
}

function parseExpression(source: string): Expression | undefined {
  try {
    const program = parse(`(${source})`, {
      ecmaVersion: 'latest',
      // A class inside another may use the outer one's private names, which its own source does not declare.
      checkPrivateFields: false,
      // Lets the parser accept `import.meta` in a method's source.
      allowImportExportEverywhere: true,
    });
    const [statement] = program.body;
    return statement?.type === 'ExpressionStatement' ? statement.expression : undefined;
  } catch {
    return undefined; // `[native code]`, or syntax newer than the parser
  }
}

function namesIn(pattern: Pattern | null, index: number, path: readonly string[]): NamedParameter[] {
  switch (pattern?.type) {
    case 'Identifier':
      return [{ name: pattern.name, index, path, rest: false }];
    case 'AssignmentPattern':
      return namesIn(pattern.left, index, path);
    case 'RestElement':
      return path.length === 0 ? namesInRest(pattern.argument, index) : [];
    case 'ArrayPattern':
      return pattern.elements.flatMap((element, position) =>
        namesIn(element, index, [...path, String(position)]),
      );
    case 'ObjectPattern':
      return pattern.properties.flatMap((property) => {
        if (property.type === 'RestElement') return [];
        const { key, computed } = property;
        if (key.type === 'Literal') return namesIn(property.value, index, [...path, String(key.value)]);
        return key.type === 'Identifier' && !computed
          ? namesIn(property.value, index, [...path, key.name])
          : [];
      });
    default:
      return [];
  }
}

function namesInRest(pattern: Pattern, index: number): NamedParameter[] {
  if (pattern.type === 'Identifier') return [{ name: pattern.name, index, path: [], rest: true }];
  if (pattern.type !== 'ArrayPattern') return [];
  return pattern.elements.flatMap((element, position) => namesIn(element, index + position, []));
}
