import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import ts from 'typescript';
import { ROOT } from './page';

const SOURCE = 'libs/lock/src';

/** A step of a chain: the link to a file, and the names of functions with arrows between them. */
const STEP = /^\d+\. \[`[^`]+`\]\(([^)]+)\): (`[^`]+`(?: → `[^`]+`)*)/;

function linesOf(page: string, heading: string): string[] {
  return (
    readFileSync(join(ROOT, page), 'utf8')
      .split(/^## /m)
      .find((section) => section.startsWith(heading)) ?? ''
  ).split('\n');
}

/** The functions and methods that have a body in a file. A method is there with and without its class. */
function functionsIn(file: string): string[] {
  const names: string[] = [];
  const visit = (node: ts.Node): void => {
    if (ts.isMethodDeclaration(node) && ts.isClassLike(node.parent) && node.body)
      names.push(node.name.getText(), `${node.parent.name?.text}.${node.name.getText()}`);
    else if (ts.isFunctionDeclaration(node) && node.name) names.push(node.name.text);
    else if (ts.isArrowFunction(node) && ts.isVariableDeclaration(node.parent))
      names.push(node.parent.name.getText());
    node.forEachChild(visit);
  };
  visit(
    ts.createSourceFile(file, readFileSync(join(ROOT, SOURCE, file), 'utf8'), ts.ScriptTarget.Latest, true),
  );
  return names;
}

describe('the pages on the architecture', () => {
  it('name in each step of a sale only functions of its file', () => {
    const steps = linesOf(`${SOURCE}/README.md`, 'One sale').filter((line) => /^\d+\. /.test(line));
    const missing = steps.flatMap((step) => {
      const [, file, chain] = STEP.exec(step) ?? [];
      if (file === undefined) return step;
      const functions = functionsIn(file);
      const names = chain.replaceAll('`', '').split(' → ');
      return names.filter((name) => !functions.includes(name)).map((name) => `${file}: ${name}`);
    });
    expect(steps).not.toEqual([]);
    expect(missing).toEqual([]);
  });

  it('name existing tests in each row of the folders', () => {
    const [, , ...rows] = linesOf('ARCHITECTURE.md', 'Folders').filter((line) => line.startsWith('|'));
    const wrong = rows.filter((row) => {
      const paths = row.split('|')[3]?.match(/(test|libs)\/[^`]+/g) ?? [];
      return paths.length === 0 || !paths.every((path) => existsSync(join(ROOT, path)));
    });
    expect(rows).not.toEqual([]);
    expect(wrong).toEqual([]);
  });
});
