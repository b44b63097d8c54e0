/** What an editor shows. TypeScript takes a decorator at the start of a line of a comment for a tag, even in a code block. */
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import ts from 'typescript';
import { problemsOf } from './compile-snippets';
import { ROOT } from './page';

const SOURCE = join(ROOT, 'libs/lock/src');

/** The hover of each declaration that has a comment, in the files whose comments show a decorator. */
function hovers(): readonly ts.QuickInfo[] {
  const files = readdirSync(SOURCE, { recursive: true, encoding: 'utf8' })
    .filter((file) => /(?<!\.spec|\.generated)\.ts$/.test(file))
    .map((file) => join(SOURCE, file))
    .filter((file) => /^ *\* .*@[A-Z]\w+\(/m.test(readFileSync(file, 'utf8')));
  const service = ts.createLanguageService({
    ...ts.sys,
    useCaseSensitiveFileNames: () => true,
    getScriptFileNames: () => files,
    getScriptVersion: () => '1',
    getScriptSnapshot: (file) => ts.ScriptSnapshot.fromString(readFileSync(file, 'utf8')),
    getCompilationSettings: () => ({ noResolve: true, noLib: true, types: [] }),
    getDefaultLibFileName: ts.getDefaultLibFilePath,
  });
  return files.flatMap((file) => {
    const found: ts.QuickInfo[] = [];
    const visit = (node: ts.Node): void => {
      const name = ts.getNameOfDeclaration(node as ts.Declaration);
      const hover = name && 'jsDoc' in node && service.getQuickInfoAtPosition(file, name.getStart());
      if (hover) found.push(hover);
      node.forEachChild(visit);
    };
    visit(service.getProgram()?.getSourceFile(file) as ts.Node);
    return found;
  });
}

const HOVERS = hovers();

it('tears no example apart at a decorator', () => {
  const tags = HOVERS.flatMap(({ tags = [] }) => tags.map(({ name }) => name));
  expect(tags).toContain('example');
  expect(tags.filter((name) => /^[A-Z]/.test(name))).toEqual([]);
});

it('shows decorated methods that compile as pasted', () => {
  const texts = HOVERS.flatMap(({ documentation, tags = [] }) => [
    documentation,
    ...tags.map(({ text }) => text),
  ]);
  const examples = texts.flatMap((text) => ts.displayPartsToString(text).match(/(?<=`)@[^`]+\}(?=`)/g) ?? []);
  const code = `import { Post, UseInterceptors } from '@nestjs/common';
    import { Cron } from '@nestjs/schedule';
    import { DistributedLock, DistributedLockInterceptor, ExclusiveJob, Leader } from 'nestjs-distributed-lock';
    ${examples.map((example, number) => `export class Shop${number} { ${example} }`).join('\n')}`;
  expect(new Set(examples).size).toBe(7);
  expect(problemsOf([{ name: 'hovers', file: undefined, code }])).toEqual([]);
}, 240_000);
