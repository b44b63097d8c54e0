import { renameSync } from 'node:fs';
import { join, relative } from 'node:path';
import { pathToFileURL } from 'node:url';
import { type BuildOptions, buildSync } from 'esbuild';

const ROOT = join(__dirname, '../..');

const OPTIONS: BuildOptions = {
  bundle: true,
  keepNames: true,
  platform: 'node',
  target: 'node20',
  tsconfig: join(ROOT, 'tsconfig.json'),
  // They load further packages by name at run time, and most workers don't need them.
  external: [
    '@nestjs/microservices',
    '@nestjs/platform-express',
    '@nestjs/websockets',
    'typeorm',
    '@mikro-orm/*',
    'sequelize',
  ],
};

/**
 * Compiles a worker and its packages into one file. A process then starts with 0.25 s of processor time. With tsx it takes
 * 1.5 s, and the tests start hundreds of processes.
 *
 * @returns the path of the compiled file.
 */
export function compiledWorker(source: string): string {
  const file = join(ROOT, 'dist/workers', relative(ROOT, source).replace(/\.ts$/, '.js'));
  const draft = `${file}.${process.pid}`;
  // Nest finds packages from there.
  const define = { 'import.meta.url': JSON.stringify(pathToFileURL(source).href) };
  buildSync({ ...OPTIONS, entryPoints: [source], outfile: draft, define });
  // Another test may be starting it.
  renameSync(draft, file);
  return file;
}
