import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { blocksOf } from '../docs/page.js';
import { run } from './program.js';

/** Generates a project's client with its own Prisma, which thereby validates the manual's models. */
export async function generatePrismaClient(folder: string, version: string): Promise<void> {
  const url = version.startsWith('6.') ? 'url = env("POSTGRES_URL")' : '';
  const schema = [
    'generator client {\nprovider = "prisma-client-js"\nengineType = "client"\n}',
    `datasource db {\nprovider = "postgresql"\n${url}\n}`,
    ...['docs/orms/prisma.md', 'docs/reference/prisma-drizzle.md'].flatMap((page) =>
      blocksOf(page, 'prisma'),
    ),
  ];
  writeFileSync(join(folder, 'schema.prisma'), schema.join('\n'));
  // This client needs no native engine. With any file in their place, Prisma downloads none.
  const env = {
    CHECKPOINT_DISABLE: '1',
    PRISMA_SCHEMA_ENGINE_BINARY: '/usr/bin/false',
    PRISMA_QUERY_ENGINE_LIBRARY: '/usr/bin/false',
  };
  const args = ['node_modules/prisma/build/index.js', 'generate', '--no-hints'];
  await run({ file: process.execPath, args, cwd: folder, env, limit: 180_000 });
}
