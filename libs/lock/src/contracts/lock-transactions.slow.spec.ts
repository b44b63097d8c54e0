import { join } from 'node:path';
import ts from 'typescript';

it('lets an application declare a copy of a request without a type that the package hides', () => {
  const file = join(__dirname, 'application.ts');
  const code = `import type { TransactionRequest, TransactionFence } from './lock-transactions.js';
    export const copy = (request: TransactionRequest) => ({ ...request });`;
  const options = { declaration: true, emitDeclarationOnly: true, strict: true, types: [] };
  const host = ts.createCompilerHost(options);
  host.readFile = (name) => (name === file ? code : ts.sys.readFile(name));
  const program = ts.createProgram([file], options, host);
  let declared = '';
  program.emit(program.getSourceFile(file), (_name, text) => (declared = text));
  expect(declared).toContain('fences');
  expect(declared).not.toContain('import(');
});
