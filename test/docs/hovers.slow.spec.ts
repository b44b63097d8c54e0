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

/** A caption with decorators, and its block. The decorators belong on the method that the caption names, or on the only one. */
const EXAMPLE = /ith ((?:`@[^`]+`(?:\sand\s)?)+)\son\s(?:it|`(\w+)`):\n```ts\n([^]+?)\n```/g;

const TEXTS = [
  ...new Set(
    HOVERS.flatMap(({ documentation, tags = [] }) => [documentation, ...tags.map(({ text }) => text)]).map(
      (parts) => ts.displayPartsToString(parts),
    ),
  ),
];

function decorated([, caption, name = '\\w+', block]: RegExpMatchArray): string {
  const decorators = caption.match(/(?<=`)@[^`]+/g) ?? [];
  const method = new RegExp(`^(?:private )?(?:async )?${name}\\(`, 'm');
  expect(block).toMatch(method);
  return block.replace(method, (start) => [...decorators, start].join('\n'));
}

it('squeezes no decorated method into one line', () => {
  expect(TEXTS.flatMap((text) => text.match(/`@[^`]+\}`/g) ?? [])).toEqual([]);
});

it('shows methods that compile with the decorators of their captions', () => {
  const examples = TEXTS.flatMap((text) => [...text.matchAll(EXAMPLE)].map(decorated));
  const code = `import { BadRequestException, Post, UseInterceptors } from '@nestjs/common';
    import { Cron } from '@nestjs/schedule';
    import { DistributedLock, DistributedLockInterceptor, ExclusiveJob, Leader } from 'nestjs-distributed-lock';
    ${examples.map((example, number) => `export class Shop${number} {\n${example}\n}`).join('\n')}`;
  expect(examples).toHaveLength(7);
  expect(problemsOf([{ name: 'hovers', file: undefined, code }])).toEqual([]);
}, 240_000);

describe('the hover of an option', () => {
  const file = join(ROOT, 'test/docs/not-on-disk.ts');
  const text = `import { redisLock } from '../../libs/lock/src/entries/redis';
    redisLock({ options: {}, afterRestart: 'always', eviction: 'accept' });`;
  const service = ts.createLanguageService({
    ...ts.sys,
    useCaseSensitiveFileNames: () => true,
    getScriptFileNames: () => [file],
    getScriptVersion: () => '1',
    getScriptSnapshot: (name) =>
      ts.ScriptSnapshot.fromString(name === file ? text : readFileSync(name, 'utf8')),
    getCompilationSettings: () => ({ module: ts.ModuleKind.NodeNext, strict: true, types: [] }),
    getDefaultLibFileName: ts.getDefaultLibFilePath,
  });

  it.each(['options', 'afterRestart', 'eviction'])('explains %s', (name) => {
    const hover = service.getQuickInfoAtPosition(file, text.indexOf(`${name}:`));
    expect(ts.displayPartsToString(hover?.documentation)).not.toBe('');
  });
});
