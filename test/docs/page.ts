import { existsSync, readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { basename, dirname, join } from 'node:path';
import MarkdownIt, { type Token } from 'markdown-it';
import type TypeScript from 'typescript';

export const ROOT = join(__dirname, '../..');

/** The folder in which snippets are compiled, so that they can import the example's files: `./stock.entity`. */
export const SNIPPET_FOLDER = join(ROOT, 'src/stock');

/** The folder of the generated Prisma client, which snippets import as if it were beside them. */
export const PRISMA_FOLDER = join(ROOT, 'test/support/prisma');

const installed = createRequire(__filename);

/** A first line that names the snippet's file, so that other snippets can import it. The file is in `src`, unless it names `test`. */
const FILE_NAME = /^\/\/ ((?:test\/)?[\w.-]+\.ts)\n/;

export interface Snippet {
  /** Where the snippet is in the page, for messages. */
  readonly name: string;
  readonly code: string;
  /** The file name in the snippet's first line. */
  readonly file: string | undefined;
}

/**
 * The TypeScript blocks of a page. It skips blocks that are marked as `typescript`: their code is an excerpt, is broken, or needs
 * another library whose types are not installed.
 */
export function snippetsOf(document: string): readonly Snippet[] {
  return snippetsIn(document, 'ts');
}

export function snippetsIn(document: string, language: string): readonly Snippet[] {
  return blocksOf(document, language).map((code, number) => ({
    name: `${document}#${number + 1}`,
    code,
    file: FILE_NAME.exec(code)?.[1],
  }));
}

/** Prisma's pages end with its earlier versions, whose code and models are alternatives to those of Prisma 8. */
const EARLIER_PRISMA = '### Prisma 6 and 7';

/** The text of a page. `PAGE#8` stands for the part of a page on Prisma 8, and `PAGE#7` for the part on the versions before it. */
export function markdownOf(document: string): string {
  const [path, version] = document.split('#');
  const text = readFileSync(join(ROOT, path), 'utf8');
  return version === undefined ? text : text.split(EARLIER_PRISMA)[version === '8' ? 0 : 1];
}

/** A file of `docs/examples` counts as a block of TypeScript, at the place of its link. */
export function blocksOf(document: string, language: string): readonly string[] {
  const tokens = new MarkdownIt().parse(markdownOf(document), {});
  return tokens.flatMap(({ type, info, content, children }) => {
    if (type === 'fence') return info.trim() === language ? content : [];
    return language === 'ts' ? examplesOf(document, children ?? []) : [];
  });
}

/** The files of `docs/examples` that these tokens of a page link, each with its name in the first line. */
export function examplesOf(document: string, tokens: readonly Token[]): readonly string[] {
  return tokens
    .map((token) => String(token.attrGet('href')))
    .filter((link) => /examples\/[\w.-]+\.ts$/.test(link))
    .map((link) => `// ${basename(link)}\n${readFileSync(join(ROOT, dirname(document), link), 'utf8')}`);
}

/**
 * Runs the files of one or several pages as a reader would: `load('./orders.service')`. Their other imports come from this project,
 * or from the packages.
 *
 * @param instead - modules that the page leaves to the reader, or shows in several versions
 * @param compile - turns a snippet into CommonJS
 */
export function loaderOf(
  documents: string | readonly string[],
  instead: Readonly<Record<string, unknown>> = {},
  compile: (snippet: Snippet) => string = compiled,
): (path: string) => Record<string, unknown> {
  const snippets = [documents]
    .flat()
    .flatMap((page) => [...snippetsOf(page), ...snippetsIn(page, 'typescript')]);
  const loaded = new Map<string, Record<string, unknown>>();
  const load = (specifier: string): unknown => {
    const path = specifier.startsWith('.') ? specifier.replace(/\.js$/, '') : specifier;
    if (instead[path] !== undefined) return instead[path];
    const snippet = snippets.find(({ file }) => file === `${path.replace('./', '')}.ts`);
    if (snippet === undefined) return installed(resolved(path));
    const known = loaded.get(path);
    if (known !== undefined) return known;
    const exports = {};
    loaded.set(path, exports);
    // oxlint-disable-next-line typescript/no-implied-eval -- the code is a page of ours
    const run = new Function('require', 'exports', compile(snippet)) as (
      ...scope: readonly unknown[]
    ) => void;
    run(load, exports);
    return exports;
  };
  return (path) => load(path) as Record<string, unknown>;
}

function resolved(path: string): string {
  if (!path.startsWith('.')) return path;
  const files = [SNIPPET_FOLDER, PRISMA_FOLDER].map((folder) => join(folder, `${path}.ts`));
  const file = files.find((each) => existsSync(each));
  if (file === undefined) throw new Error(`No snippet of the page is ${path}, and there is no ${files[0]}.`);
  return file;
}

export function compiled({ code, name }: Snippet): string {
  // Most users of this file only read pages, and the compiler is slow to load.
  const ts = installed('typescript') as typeof TypeScript;
  const { config } = ts.readConfigFile(join(ROOT, 'tsconfig.json'), (path) => ts.sys.readFile(path)) as {
    config: object;
  };
  const { options } = ts.parseJsonConfigFileContent({ ...config, include: [] }, ts.sys, ROOT);
  const { outputText } = ts.transpileModule(code, {
    fileName: name,
    compilerOptions: {
      ...options,
      module: ts.ModuleKind.CommonJS,
      moduleResolution: undefined,
      sourceMap: false,
    },
  });
  return outputText;
}
