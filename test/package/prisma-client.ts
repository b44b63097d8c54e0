import { cpSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { blocksOf } from '../docs/page.js';
import { run } from './program.js';

/**
 * Gives a project the tests' client of Prisma 8, as `prisma/db.ts`. Prisma's CLI could emit one, but it runs only beside the very version
 * of Prisma that it pins, which may not be the newest.
 */
export function copyPrisma8Client(folder: string): void {
  cpSync(join(__dirname, '../support/prisma/prisma'), join(folder, 'prisma'), { recursive: true });
}

/** Generates a project's client with its own Prisma, which thereby validates the manual's models. */
export async function generatePrismaClient(folder: string, version: string): Promise<void> {
  const url = version.startsWith('6.') ? 'url = env("POSTGRES_URL")' : '';
  await generate(folder, 'engineType = "client"', `provider = "postgresql"\n${url}`);
}

/**
 * Generates `postgresql` and `mysql`, two clients with Prisma 6's default engine. Its native build is in no package, so they load
 * the WebAssembly build of the same Rust code, which Prisma ships for edge runtimes.
 */
export async function generateRustClients(folder: string): Promise<void> {
  for (const provider of ['postgresql', 'mysql']) {
    await generate(folder, `output = "./${provider}"`, `provider = "${provider}"\nurl = env("UNUSED_URL")`);
    const file = join(folder, provider, 'index.js');
    const code = readFileSync(file, 'utf8');
    if (!code.includes(NO_LOADER)) throw new Error(`The client has no place for the engine's loader.`);
    writeFileSync(file, code.replace(NO_LOADER, LOADER));
  }
}

const NO_LOADER = 'config.engineWasm = undefined';
const LOADER = `config.engineWasm = {
  getRuntime: () => require('./query_engine_bg.js'),
  getQueryEngineWasmModule: async () => new WebAssembly.Module(fs.readFileSync(path.join(__dirname, 'query_engine_bg.wasm'))),
}`;

async function generate(folder: string, generator: string, datasource: string): Promise<void> {
  const schema = [
    `generator client {\nprovider = "prisma-client-js"\n${generator}\n}`,
    `datasource db {\n${datasource}\n}`,
    ...['docs/orms/prisma.md', 'docs/edge-cases/prisma-drizzle.md'].flatMap((page) =>
      blocksOf(`${page}#7`, 'prisma'),
    ),
  ];
  writeFileSync(join(folder, 'schema.prisma'), schema.join('\n'));
  // With any file in the place of its native engines, Prisma downloads none.
  const engine = join(folder, 'none.so.node');
  writeFileSync(engine, '');
  const env = {
    CHECKPOINT_DISABLE: '1',
    PRISMA_SCHEMA_ENGINE_BINARY: '/usr/bin/false',
    PRISMA_QUERY_ENGINE_LIBRARY: engine,
  };
  const args = ['node_modules/prisma/build/index.js', 'generate', '--no-hints'];
  await run({ file: process.execPath, args, cwd: folder, env, limit: 180_000 });
}
