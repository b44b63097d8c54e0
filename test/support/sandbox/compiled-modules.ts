import vm from 'node:vm';

const scripts = new Map<
  string,
  { readonly head: string; readonly code: string; readonly script: vm.Script }
>();
const sandboxes = new WeakSet<vm.Context>();
const { compileFunction } = vm;

/**
 * Jest compiles each module again for each test file, and has no option against that. In this sandbox, it gets the code that
 * the worker has compiled before. Each file still runs its modules itself, so files share no state.
 */
export function reuseCompiledModules(sandbox: vm.Context): void {
  // With `--experimental-vm-modules`, the code is tied to its file by `import()`.
  if (!('SourceTextModule' in vm)) sandboxes.add(sandbox);
}

vm.compileFunction = (code, parameters = [], options = {}) => {
  const { parsingContext: sandbox, filename } = options;
  if (sandbox === undefined || !sandboxes.has(sandbox) || filename === undefined || code.startsWith('#!'))
    return compileFunction(code, parameters, options);
  const head = `(function (${parameters.join()}) {`;
  let compiled = scripts.get(filename);
  if (compiled?.code !== code || compiled.head !== head) {
    compiled = { head, code, script: new vm.Script(`${head}\n${code}\n})`, { filename, lineOffset: -1 }) };
    scripts.set(filename, compiled);
  }
  return compiled.script.runInContext(sandbox) as ReturnType<typeof compileFunction>;
};
