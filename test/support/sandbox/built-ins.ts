import { type Context, runInContext } from 'node:vm';

/** Those that no test replaces. Fake timers replace `Date`, `performance` and the timers. */
const BUILT_INS = `Array, ArrayBuffer, BigInt, Boolean, Buffer, Error, Function, JSON, Map, Math, Number, Object, Promise, Proxy,
  Reflect, RegExp, Set, String, Symbol, TypeError, Uint8Array, WeakMap, WeakSet, isFinite, isNaN, parseFloat, parseInt`;

/** In a sandbox, each use of a global such as `Object` is a call into Node. A constant of the same name is read directly. */
export function declareBuiltIns(sandbox: Context): void {
  runInContext(`const { ${BUILT_INS} } = globalThis;`, sandbox);
}
