// Bundles the page's script and styles into one TypeScript file, because bundlers lose files that are read at run time.
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { build } from 'esbuild';

const folder = join(dirname(fileURLToPath(import.meta.url)), 'src/observe/dashboard');

const LICENSE = join(folder, '../../../../../node_modules/lit-html/LICENSE');

/** Writes `page.generated.ts`. */
export async function buildPage() {
  const { outputFiles } = await build({
    entryPoints: [join(folder, 'page/main.ts'), join(folder, 'page/page.css')],
    outdir: folder,
    bundle: true,
    minify: true,
    write: false,
    format: 'esm',
    target: ['chrome123', 'firefox120', 'safari17.5'],
    // The script has lit-html in it, whose licence wants to be there as well.
    banner: { js: `/*\n${readFileSync(LICENSE, 'utf8')}*/` },
    legalComments: 'none',
    logLevel: 'warning',
  });
  const textOf = (ending) => JSON.stringify(outputFiles.find(({ path }) => path.endsWith(ending)).text);
  const file = join(folder, 'page.generated.ts');
  const text = `/** Written by build-page.mjs. */
export const PAGE_SCRIPT: string = ${textOf('.js')};
export const PAGE_STYLE: string = ${textOf('.css')};
`;
  // Somebody may be reading it: two test runs share the folder.
  if (!existsSync(file) || readFileSync(file, 'utf8') !== text) writeFileSync(file, text);
}

if (process.argv[1] === fileURLToPath(import.meta.url)) await buildPage();
