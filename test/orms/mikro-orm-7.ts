/**
 * Runs the tests of MikroORM with its version 7, which needs a newer Node than the project. It installs both into a folder of its own.
 *
 *     npm run test:mikro-orm-7
 */
import { spawnSync } from 'node:child_process';
import { mkdirSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { join } from 'node:path';
import { nodeVersions } from '../package/node-versions.js';
import { run } from '../package/program.js';
import provideAll from '../support/servers/provide-all.js';

const ROOT = join(__dirname, '../..');
const FOLDER = join(ROOT, 'node_modules/.cache/mikro-orm-7');
const SPECS = ['test/orms', 'test/contract/transactions', 'test/programs/programs.spec'];

async function main(): Promise<void> {
  await provideAll();
  const packages = ['core', 'decorators', 'nestjs', 'postgresql', 'mysql', 'mariadb'].map(
    (name) => `@mikro-orm/${name}@7`,
  );
  mkdirSync(FOLDER, { recursive: true });
  writeFileSync(join(FOLDER, 'package.json'), '{ "private": true }');
  await run({
    file: 'npm',
    args: ['install', '--no-audit', '--no-fund', '--legacy-peer-deps', ...packages],
    cwd: FOLDER,
    limit: 300_000,
  });
  const nodes = await nodeVersions(join(FOLDER, 'nodes'));
  const node = nodes.find(({ name }) => name === 'Node 24')?.file ?? process.execPath;

  const installed = createRequire(join(ROOT, 'package.json'));
  const ours = installed('./jest.config.js') as {
    readonly moduleNameMapper: object;
    readonly transformIgnorePatterns: readonly string[];
  };
  const mikroOrm = join(FOLDER, 'node_modules/@mikro-orm');
  const config = {
    ...ours,
    projects: undefined,
    moduleNameMapper: {
      'mikro-orm-decorators$': join(mikroOrm, 'decorators/legacy/index.js'),
      '^@mikro-orm/([a-z]+)$': join(mikroOrm, '$1/index.js'),
      ...ours.moduleNameMapper,
    },
    // These are ES modules.
    transformIgnorePatterns: ours.transformIgnorePatterns.map(
      (pattern) => `^(?!.*/mikro-orm-7/node_modules/(@mikro-orm|kysely)/).*${pattern}`,
    ),
  };
  const chosen = process.argv.length > 2 ? process.argv.slice(2) : [...SPECS, '-t', 'MikroORM|mikroOrm'];
  const args = [installed.resolve('jest/bin/jest'), '--config', JSON.stringify(config), ...chosen];
  process.exitCode = spawnSync(node, args, { cwd: ROOT, stdio: 'inherit' }).status ?? 1;
}

void main();
