/** If this fails for a function that gets its first overload, write its programs against the released signature, and then add the overload. */
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import * as ts from 'typescript';

const REPORTS = join(__dirname, '../../libs/lock/api');

const parse = (text: string): ts.SourceFile =>
  ts.createSourceFile('file.ts', text, ts.ScriptTarget.Latest, true);

/** As `function` or `Type.member`. */
function nameOf(node: ts.Node): string {
  if (ts.isSourceFile(node)) return '';
  const own = ts.isConstructorDeclaration(node)
    ? 'constructor'
    : (node as ts.NamedDeclaration).name?.getText();
  return [nameOf(node.parent), own].filter(Boolean).join('.');
}

/** The names that have several signatures among the children of one node. */
function overloadedIn(node: ts.Node): readonly string[] {
  const children: ts.Node[] = [];
  node.forEachChild((child) => void children.push(child));
  const names = children
    .filter((child) => ts.isFunctionLike(child) && !ts.isAccessor(child) && !ts.isTypeNode(child))
    .map(nameOf);
  return [...names.filter((name, at) => names.indexOf(name) < at), ...children.flatMap(overloadedIn)];
}

it('has programs that wrap and mock each overloaded public function', () => {
  const overloaded = readdirSync(REPORTS).flatMap((report) =>
    overloadedIn(parse(readFileSync(join(REPORTS, report), 'utf8').split(/^```(?:ts)?/m)[1])),
  );
  const programs = readFileSync(join(__dirname, 'overloads.programs.ts'), 'utf8');
  const covered = [...programs.matchAll(/^ {2}'?([\w.]+)'?: \[$/gm)].map(([, name]) => name);
  expect(covered.sort()).toEqual([...new Set(overloaded)].sort());
});
