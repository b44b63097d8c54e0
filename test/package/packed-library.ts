import { cpSync, existsSync, globSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { basename, join, resolve } from 'node:path';
import { pathToFileURL } from 'node:url';
import { run } from './program.js';

export const ROOT = resolve(__dirname, '../..');

/** The entry points beside the main one, such as `redis` for `nestjs-distributed-lock/redis`. */
export const SUBPATHS = globSync('*.ts', { cwd: join(ROOT, 'libs/lock/src/entries'), exclude: ['*.spec.ts'] })
  .sort()
  .map((file) => basename(file, '.ts'));

/** The library as it would be published, in a folder outside this repository. */
export interface PackedLibrary {
  readonly tarball: string;
  /** The paths of the files inside. */
  readonly files: readonly string[];
  /** The unpacked size in bytes. */
  readonly size: number;
}

/** A folder outside this repository for everything that is built and installed here. */
export function workFolder(): string {
  return mkdtempSync(join(tmpdir(), 'nestjs-distributed-lock-package-'));
}

/** Removes such a folder. */
export function removeWorkFolder(folder: string): void {
  rmSync(folder, { recursive: true, force: true, maxRetries: 3 });
}

/** Builds the library and packs it. */
export async function packLibrary(folder: string): Promise<PackedLibrary> {
  const output = await run({
    file: 'npm',
    args: ['pack', '--json', '--pack-destination', folder],
    cwd: join(ROOT, 'libs/lock'),
    limit: 300_000,
  });
  // The output of the build comes first.
  const [packed] = Object.values(
    JSON.parse(output.slice(output.search(/^[[{]$/m))) as Record<string, Packed>,
  );
  return {
    tarball: join(folder, packed.filename),
    files: packed.files.map(({ path }) => path),
    size: packed.unpackedSize,
  };
}

/** Commits the working tree to a new repository in the folder, and returns the URL that npm installs it by. */
export async function commitLibrary(folder: string): Promise<string> {
  const git = (cwd: string, ...args: string[]): Promise<string> =>
    run({ file: 'git', args, cwd, limit: 60_000 });
  const repository = mkdtempSync(join(folder, 'repository-'));
  const files = await git(ROOT, 'ls-files', '-z', '--cached', '--others', '--exclude-standard');
  for (const file of files.split('\0')) {
    if (file !== '' && existsSync(join(ROOT, file))) cpSync(join(ROOT, file), join(repository, file));
  }
  await git(repository, 'init');
  await git(repository, 'add', '--all');
  const author = ['-c', 'user.name=check', '-c', 'user.email=check@example.invalid'];
  await git(repository, ...author, 'commit', '--no-gpg-sign', '--message', 'Working tree');
  return `git+${pathToFileURL(repository).href}`;
}

interface Packed {
  readonly filename: string;
  readonly files: readonly { readonly path: string }[];
  readonly unpackedSize: number;
}
