import * as ts from 'typescript';

const parsed = new Map<string, ts.SourceFile | undefined>();

/**
 * A host for TypeScript that parses each file of `node_modules` only once, and skips comments as `tsc` does. Those files are most of
 * a compilation. All programs of a test file must have the same options.
 */
export function compilerHost(options: ts.CompilerOptions): ts.CompilerHost {
  const host = ts.createCompilerHost(options);
  const { getSourceFile } = host;
  host.jsDocParsingMode = ts.JSDocParsingMode.ParseForTypeErrors;
  host.getSourceFile = (path, ...rest) => {
    if (!path.includes('/node_modules/')) return getSourceFile(path, ...rest);
    if (!parsed.has(path)) parsed.set(path, getSourceFile(path, ...rest));
    return parsed.get(path);
  };
  return host;
}

/** Does what `tsc --project FILE --types node` does, and throws what that would print. */
export function compileProject(file: string): void {
  const fail = (problems: readonly ts.Diagnostic[]): never => {
    throw new Error(ts.formatDiagnostics(problems, ts.createCompilerHost({})));
  };
  const config = ts.getParsedCommandLineOfConfigFile(
    file,
    { types: ['node'], incremental: false },
    { ...ts.sys, onUnRecoverableConfigFileDiagnostic: (problem) => fail([problem]) },
  ) as ts.ParsedCommandLine;
  const { fileNames, options, errors } = config;
  const program = ts.createProgram(fileNames, options, compilerHost(options), undefined, errors);
  const problems = [...ts.getPreEmitDiagnostics(program), ...program.emit().diagnostics];
  if (problems.length > 0) fail(problems);
}
