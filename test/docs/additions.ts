/** What a page tells its reader to add to an application. A page's test adds just that, so a step that the page omits fails the test. */
import type { Type } from '@nestjs/common';
import { blocksOf, markdownOf } from './page';

const LISTS = ['imports', 'controllers', 'providers'] as const;

/** As in "Add `Payments` and `Refunds` to the `providers` of …". */
const INSTRUCTION = /((?:`\w+`(?:,| and)? )+)to (?:the |its )?`(imports|controllers|providers)`/g;

export type Additions<Item> = Record<(typeof LISTS)[number], Item[]>;

/** The names that a page adds to each list of the reader's module. */
export function additionsOf(page: string): Additions<string> {
  return additionsIn(markdownOf(page));
}

export function additionsIn(markdown: string): Additions<string> {
  const additions: Additions<string> = { imports: [], controllers: [], providers: [] };
  for (const [, names, list] of markdown.matchAll(INSTRUCTION))
    additions[list as keyof typeof additions].push(...(names.match(/\w+(?=`)/g) ?? []));
  return additions;
}

/** Puts names at the end of the lists of the starter's `AppModule`, and imports each from the one of `files` that exports it. */
export function addTo(module: string, additions: Additions<string>, files: readonly string[]): string {
  let code = module;
  for (const list of LISTS) {
    for (const name of additions[list]) {
      code = `import { ${name} } from './${fileAmong(files, name)}.js';\n${appendTo(code, list, name)}`;
    }
  }
  return code;
}

/** Adds the lists of the README's `AppModule` to those of the starter's, as the README says. */
export function mergeInto(module: string, shown: string): string {
  const imports = shown.match(/^import .* from '(?!@nestjs\/common).*\n/gm) ?? [];
  const merged = LISTS.reduce((code, list) => {
    const entries = patternOf(list).exec(shown)?.[1];
    return entries === undefined ? code : appendTo(code, list, entries);
  }, module);
  return imports.join('') + merged;
}

function appendTo(module: string, list: string, entries: string): string {
  if (!patternOf(list).test(module)) throw new Error(`AppModule has no ${list}.`);
  return module.replace(patternOf(list), (_all, old: string) => `${list}: [${old}, ${entries}]`);
}

/** Finds a list of a module, and captures its entries. */
function patternOf(list: string): RegExp {
  return new RegExp(`${list}: \\[([^]*?),?\\s*\\](?=,?\\n)`);
}

/** The file of a page that exports a name. */
export function fileOf(name: string, pages: string | readonly string[]): string | undefined {
  return fileAmong(
    [pages].flat().flatMap((page) => [...blocksOf(page, 'ts'), ...blocksOf(page, 'typescript')]),
    name,
  );
}

function fileAmong(files: readonly string[], name: string): string | undefined {
  const exported = new RegExp(`^export (class|const) ${name}\\b`, 'm');
  return /^\/\/ (\S+)\.ts\n/.exec(files.find((code) => exported.test(code)) ?? '')?.[1];
}

/** The additions of some pages, as their files export them. `load` is the `loaderOf` those pages. */
export function metadataOf(
  pages: string | readonly string[],
  load: (path: string) => Record<string, unknown>,
): Additions<Type> {
  const valueOf = (name: string): Type => {
    const file = fileOf(name, pages);
    if (file === undefined) throw new Error(`No file of ${String(pages)} exports ${name}.`);
    return load(`./${file}`)[name] as Type;
  };
  const all = [pages].flat().map(additionsOf);
  const [imports, controllers, providers] = LISTS.map((list) =>
    all.flatMap((each) => each[list]).map(valueOf),
  );
  return { imports, controllers, providers };
}

/** The SQL with which some pages create their tables. */
export function tablesOf(pages: string | readonly string[]): readonly string[] {
  return [pages]
    .flat()
    .flatMap((page) => blocksOf(page, 'sql').filter((sql) => sql.startsWith('CREATE TABLE')));
}
