// npm installs a git URL by the package.json at the top of the repository. This copies the library's manifest into it.
// It also copies the packages of the top one into tools/package.json. With --check, it only fails if a copy differs.
import { readFileSync, writeFileSync } from 'node:fs';
import { isDeepStrictEqual } from 'node:util';

const COPIED = [
  'name',
  'version',
  'description',
  'license',
  'engines',
  'dependencies',
  'peerDependencies',
  'peerDependenciesMeta',
];
/** Fields whose values are paths. */
const MOVED = ['bin', 'main', 'module', 'types', 'exports', 'typesVersions', 'files'];

const isCheck = process.argv.includes('--check');
const root = read('package.json');
const library = read('libs/lock/package.json');

const wanted = Object.fromEntries([
  ...COPIED.map((field) => [field, library[field]]),
  ...MOVED.map((field) => [field, JSON.parse(JSON.stringify(library[field]), fromRoot)]),
]);
const ofTop = Object.entries({ ...library.dependencies, ...root.devDependencies });

copyInto('package.json', wanted, 'libs/lock/package.json');
copyInto('tools/package.json', { dependencies: Object.fromEntries(ofTop.sort(byName)) }, 'package.json');
if (isCheck) compareLockFiles();

/** @type {(path: string, fields: object, source: string) => void} */
function copyInto(path, fields, source) {
  const manifest = read(path);
  const stale = Object.keys(fields).filter((field) => !isDeepStrictEqual(manifest[field], fields[field]));
  if (!isCheck) writeFileSync(urlOf(path), `${JSON.stringify({ ...manifest, ...fields }, undefined, 2)}\n`);
  else if (stale.length > 0)
    fail(
      `${path} differs from ${source} in: ${stale.join(', ')}. Edit ${source}, and run "npm run manifest:write".`,
    );
}

/** The tests must run with the packages that the shop and a git install get. */
function compareLockFiles() {
  const [top, tools] = ['package-lock.json', 'tools/package-lock.json'].map((path) => read(path).packages);
  for (const [name] of ofTop) {
    const [one, other] = [top, tools].map((packages) => packages[`node_modules/${name}`]?.version);
    if (one !== other)
      fail(
        `The lock files have ${name} ${one} and ${other}. Ask for one version in package.json, and run "npm run manifest:write".`,
      );
  }
}

/** @type {(message: string) => void} */
function fail(message) {
  process.stderr.write(`${message}\n`);
  process.exitCode = 1;
}

/** @type {(path: string) => URL} */
function urlOf(path) {
  return new URL(`../../${path}`, import.meta.url);
}

/** @type {(path: string) => Record<string, object>} */
function read(path) {
  return JSON.parse(readFileSync(urlOf(path), 'utf8'));
}

/** @type {(one: [string, string], other: [string, string]) => number} */
function byName([one], [other]) {
  return one.localeCompare(other, 'en');
}

/** @type {(key: string, value: unknown) => unknown} */
function fromRoot(_key, value) {
  return typeof value === 'string' && value !== './package.json'
    ? value.replace(/^(\.\/)?/, '$1libs/lock/')
    : value;
}
