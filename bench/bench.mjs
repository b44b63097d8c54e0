// Makes what the benchmarks need (dependencies, the built library, the built benchmarks), and runs them.
import { spawnSync } from 'node:child_process';
import { cpSync, existsSync, mkdirSync, rmSync, statSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { parseArgs } from 'node:util';

const bench = fileURLToPath(new URL('.', import.meta.url));
const root = join(bench, '..');
const library = join(bench, 'node_modules/nestjs-distributed-lock');

run('npm', ['run', '-s', 'tools'], root);
install();
buildLibrary();
rmSync(join(bench, 'dist'), { recursive: true, force: true });
tsc(bench, 'tsconfig.json');
const { against } = parseArgs({ strict: false, options: { against: { type: 'string' } } }).values;
if (typeof against === 'string') copyWithLibraryOf(against);
run(process.execPath, [join(bench, 'dist/bench/src/main.js'), ...process.argv.slice(2)], root);

function install() {
  const installed = join(bench, 'node_modules/.package-lock.json');
  const lockFile = join(bench, 'package-lock.json');
  if (existsSync(installed) && statSync(installed).mtimeMs >= statSync(lockFile).mtimeMs) return;
  run('npm', ['ci', '--ignore-scripts'], bench);
}

/** As npm would install it, where `require` and `import` find them by the package's own exports. */
function buildLibrary() {
  const source = join(root, 'libs/lock');
  rmSync(library, { recursive: true, force: true });
  run(process.execPath, ['build-package.mjs', join(library, 'dist')], source);
  cpSync(join(source, 'package.json'), join(library, 'package.json'));
}

/**
 * Copies the benchmarks into `dist/earlier`, where they find the library of that commit.
 *
 * @type {(commit: string) => void}
 */
function copyWithLibraryOf(commit) {
  const [earlier, checkout] = [join(bench, 'dist/earlier'), join(bench, 'dist/checkout')];
  mkdirSync(checkout);
  run('git', ['archive', '--output', join(checkout, 'files.tar'), '--end-of-options', commit], root);
  run('tar', ['-xf', 'files.tar'], checkout);
  symlinkSync(join(root, 'node_modules'), join(checkout, 'node_modules'));
  run(process.execPath, ['libs/lock/build-package.mjs'], checkout);
  for (const name of ['dist', 'package.json'])
    cpSync(join(checkout, 'libs/lock', name), join(earlier, 'node_modules/nestjs-distributed-lock', name), {
      recursive: true,
    });
  for (const name of ['bench', 'test'])
    cpSync(join(bench, 'dist', name), join(earlier, name), { recursive: true });
  rmSync(checkout, { recursive: true });
}

function tsc(folder, project, ...options) {
  run(
    process.execPath,
    [join(root, 'node_modules/typescript/bin/tsc'), '--project', project, ...options],
    folder,
  );
}

function run(file, args, cwd) {
  const { status, error } = spawnSync(file, args, { cwd, stdio: 'inherit' });
  if (error !== undefined) throw error;
  if (status !== 0) process.exit(status ?? 1);
}
