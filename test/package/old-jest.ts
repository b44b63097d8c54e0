/** The manual's setup file for unit tests, with a Jest that doesn't read the `exports` of a package. */
import assert from 'node:assert/strict';
import { mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { blocksOf } from '../docs/page.js';
import type { Surroundings } from './check-consumer.js';
import { commitLibrary } from './packed-library.js';
import { endingOf, run } from './program.js';

export const OLD_JEST = 'Jest 27';

const PAGE = 'docs/test-and-ship.md';
const PACKAGES = [
  ...[
    '@nestjs/common@10',
    '@nestjs/core@10',
    '@nestjs/typeorm@10',
    'typeorm@0.3.20',
    'reflect-metadata',
    'rxjs',
  ],
  ...['jest@27', 'ts-jest@27', '@types/jest@27', '@types/node@20.11.0', 'typescript@4.9'],
];
const COMPILER = { target: 'es2020', module: 'commonjs', experimentalDecorators: true, skipLibCheck: true };

const SPEC = `import { DistributedLock } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';

class Shop {
  @DistributedLock('stock:<id>', { transaction: true })
  async sell(id: number): Promise<number> {
    return id;
  }
}

it('sells without a lock', async () => expect(await new Shop().sell(7)).toBe(7));
it('finds another entry point', () => expect(typeormLock()).toBeDefined());
`;

export async function checkOldJest({ findings, folder, library }: Surroundings): Promise<void> {
  await findings.add(OLD_JEST, 'tarball', () => test(join(folder, 'old-jest'), library.tarball));
  await findings.add(OLD_JEST, 'from git', async () =>
    test(join(folder, 'old-jest-git'), await commitLibrary(folder)),
  );
}

async function test(cwd: string, source: string): Promise<string> {
  const limit = 600_000;
  mkdirSync(cwd);
  writeFileSync(join(cwd, 'package.json'), '{}');
  writeFileSync(join(cwd, 'tsconfig.json'), JSON.stringify({ compilerOptions: COMPILER }));
  writeFileSync(join(cwd, 'setup-locks.ts'), blocksOf(PAGE, 'ts')[0]);
  writeFileSync(join(cwd, 'shop.spec.ts'), SPEC);
  await run({ file: 'npm', args: ['install', '--no-audit', source, ...PACKAGES], cwd, limit });
  const jest = (settings: object) => {
    const config = JSON.stringify({ preset: 'ts-jest', setupFiles: ['./setup-locks.ts'], ...settings });
    return endingOf({
      file: process.execPath,
      args: ['node_modules/jest/bin/jest.js', '--config', config],
      cwd,
      limit,
    });
  };
  assert.match((await jest({})).output, /Cannot find module 'nestjs-distributed-lock\/testing'/);
  assert.match((await jest(JSON.parse(blocksOf(PAGE, 'json')[0]) as object)).output, /Tests: +2 passed/);
  return 'passes with the setting';
}
