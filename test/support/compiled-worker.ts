import { createHash } from 'node:crypto';
import { mkdirSync, renameSync, statSync, writeFileSync } from 'node:fs';
import { dirname, join, relative } from 'node:path';
import { pathToFileURL } from 'node:url';
import { type BuildOptions, buildSync } from 'esbuild';

const ROOT = join(__dirname, '../..');

const OPTIONS: BuildOptions = {
  bundle: true,
  write: false,
  keepNames: true,
  platform: 'node',
  target: 'node26',
  supported: { 'dynamic-import': false },
  tsconfig: join(ROOT, 'tsconfig.json'),
  external: [
    // They load further packages by name at run time, and most workers don't need them.
    ...[
      '@nestjs/microservices',
      '@nestjs/platform-express',
      '@nestjs/websockets',
      'typeorm',
      '@mikro-orm/*',
      'sequelize',
    ],
    // Half of the bundle, which Nest loads only for its pipes.
    ...['class-validator', 'class-transformer'],
  ],
};

/**
 * Compiles a worker and its packages into one file, once per run of Jest. A process then starts with a tenth of the processor
 * time that it takes with tsx, and the tests start hundreds of processes.
 *
 * @returns the path of the file to start.
 */
export function compiledWorker(source: string): string {
  const file = join(ROOT, 'dist/workers', relative(ROOT, source).replace(/\.ts$/, '.js'));
  const madeAt = statSync(file, { throwIfNoEntry: false })?.mtimeMs ?? 0;
  if (madeAt > Number(process.env.TESTS_STARTED_AT)) return file;

  // Nest finds packages from there.
  const define = { 'import.meta.url': JSON.stringify(pathToFileURL(source).href) };
  const code = buildSync({ ...OPTIONS, entryPoints: [source], define }).outputFiles?.[0]?.text ?? '';
  const digest = createHash('sha256').update(code).digest('hex');
  const body = `(function (exports, require, module, __filename, __dirname) {${code.replace(/^#!.*/, '')}\n})`;
  mkdirSync(dirname(file), { recursive: true });
  replace(`${file}.bundle`, `${body}\n//${digest}`);
  replace(file, `require(${JSON.stringify(join(__dirname, 'run-bundle.js'))})(module, require);\n`);
  return file;
}

/** Another test may be starting the file. */
function replace(file: string, content: string): void {
  const draft = `${file}.${process.pid}`;
  writeFileSync(draft, content);
  renameSync(draft, file);
}
