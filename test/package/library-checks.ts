import { copyFileSync, mkdirSync, readdirSync, readFileSync } from 'node:fs';
import { basename, dirname, join } from 'node:path';
import { publint } from 'publint';
import { formatMessage } from 'publint/utils';
import type { Findings } from './findings.js';
import { ROOT, SUBPATHS, type PackedLibrary } from './packed-library.js';
import { run } from './program.js';

const SUBJECT = 'the package';

/** Maximum size: a larger package probably contains something useless. */
const MOST_BYTES = 6_200_000;

/** All files that belong in the package: code, types and texts. */
const WANTED =
  /^(dist\/(esm|cjs)\/.+\.(c?js|d\.c?ts)|dist\/esm\/package\.json|package\.json|README(\.ko)?\.md|docs(\/(guides|orms|stores|reference|edge-cases))?\/[\w-]+\.md|docs\/examples\/[\w.-]+\.ts|LICENSE|CHANGELOG\.md)$/;
const UNWANTED = /\.spec\.|-types\.test|__tests__/;
const NEEDED = [
  'README.md',
  'docs/README.md',
  'docs/orms/prisma.md',
  'docs/examples/mongo-lock.ts',
  'CHANGELOG.md',
  'LICENSE',
  'dist/esm/package.json',
  'dist/esm/index.js',
  'dist/cjs/index.js',
];

/** Checks the package itself: its files, its manifest, and its types under every module resolution. */
export async function checkLibrary(library: PackedLibrary, findings: Findings): Promise<void> {
  await findings.add(SUBJECT, 'files', () => Promise.resolve(filesOf(library)));
  await findings.add(SUBJECT, 'entries', () => Promise.resolve(entriesOf(library)));
  await findings.add(SUBJECT, 'names of parts', () => Promise.resolve(namesOfParts(library)));
  await findings.add(SUBJECT, 'publint', () => publintSays(library));
  await findings.add(SUBJECT, 'attw', () => typesAreRight(library));
  await findings.add(SUBJECT, 'npm pkg fix', () => manifestIsAsPublished(library));
}

function filesOf({ files, size }: PackedLibrary): string {
  const strange = files.filter((file) => !WANTED.test(file) || UNWANTED.test(file));
  if (strange.length > 0)
    throw new Error(`The package has files that it does not need:\n${strange.join('\n')}`);
  const missing = NEEDED.filter((file) => !files.includes(file));
  if (missing.length > 0) throw new Error(`Files are missing: ${missing.join(', ')}`);
  if (size > MOST_BYTES) throw new Error(`${size} bytes, more than ${MOST_BYTES}`);
  return `${files.length}, ${Math.round(size / 1_000)} kB`;
}

/** The manifest exports whatever is in `entries`, so each file there needs a reviewed report of its API. */
function entriesOf({ files }: PackedLibrary): string {
  const reports = readdirSync(join(ROOT, 'libs/lock/api')).filter((file) => file !== 'index.api.md');
  const reviewed = reports.flatMap((report) =>
    ['esm', 'cjs'].flatMap((format) =>
      ['.js', '.d.ts'].map((ending) => `dist/${format}/entries/${basename(report, '.api.md')}${ending}`),
    ),
  );
  const exported = files.filter((file) => /^dist\/\w+\/entries\//.test(file));
  const differing = [...new Set(exported).symmetricDifference(new Set(reviewed))];
  if (differing.length > 0)
    throw new Error(
      `These entry points are missing, or have no report in libs/lock/api:\n${differing.join('\n')}`,
    );
  return `${reports.length}, each with a report`;
}

/** A stack trace shows the name of a part, so that name must lead to most of the part's sources. */
function namesOfParts({ files }: PackedLibrary): string {
  const parts = files.filter((file) => /^dist\/\w+\/parts\//.test(file));
  if (parts.length === 0) throw new Error('The package has no folder `parts`.');
  const misnamed = parts.filter((part) => {
    // The number at the end tells apart two parts of one folder.
    const names = basename(part, '.js').replace(/\d+$/, '').split('+');
    const code = readFileSync(join(ROOT, 'libs/lock', part), 'utf8');
    // Each module starts with a comment that has the path of its source.
    const modules = code.split(/^\/\/ (?=\S+\.ts$)/m).slice(1);
    const named = modules.filter((text) => {
      const path = text.slice(0, text.indexOf('\n')).replaceAll('/', '-');
      return names.some((name) => path.startsWith(name));
    });
    return named.join('').length <= modules.join('').length / 2;
  });
  if (misnamed.length > 0)
    throw new Error(`These parts are not named after the folder that they hold:\n${misnamed.join('\n')}`);
  return `${parts.length} named after their sources`;
}

async function publintSays({ tarball }: PackedLibrary): Promise<string> {
  const { messages, pkg } = await publint({ pack: { tarball: bytesOf(tarball) }, strict: true });
  const texts = messages.map((message) => formatMessage(message, pkg, { color: false }) ?? message.code);
  if (texts.length > 0) throw new Error(texts.join('\n'));
  return 'clean';
}

async function typesAreRight({ tarball }: PackedLibrary): Promise<string> {
  // Uses `import`, because one of its dependencies doesn't support `require`.
  const { checkPackage, createPackageFromTarballData } = await import('@arethetypeswrong/core');
  const analysis = await checkPackage(createPackageFromTarballData(new Uint8Array(bytesOf(tarball))), {
    // It would skip the entry points behind the pattern `./*`.
    entrypoints: ['.', './package.json', ...SUBPATHS.map((name) => `./${name}`)],
  });
  if (analysis.types === false) throw new Error('The package has no types.');
  const { entrypoints, problems } = analysis;
  if (problems.length > 0) throw new Error(problems.map((problem) => JSON.stringify(problem)).join('\n'));
  return `${Object.keys(entrypoints).length} entries clean`;
}

/** npm corrects a wrong manifest when it publishes. The corrected one would be untested. */
async function manifestIsAsPublished({ tarball }: PackedLibrary): Promise<string> {
  const folder = join(dirname(tarball), 'manifest');
  mkdirSync(folder);
  const [original, corrected] = [join(ROOT, 'libs/lock/package.json'), join(folder, 'package.json')];
  copyFileSync(original, corrected);
  await run({ file: 'npm', args: ['pkg', 'fix'], cwd: folder, limit: 60_000 });
  if (readFileSync(corrected, 'utf8') === readFileSync(original, 'utf8')) return 'clean';
  throw new Error('npm would publish another package.json. Run `npm pkg fix` in libs/lock.');
}

function bytesOf(file: string): ArrayBuffer {
  return Uint8Array.from(readFileSync(file)).buffer;
}
