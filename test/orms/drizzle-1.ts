/**
 * Runs the tests of Drizzle with previews of its version 1.0, whose private members differ. It installs each into a temporary folder.
 *
 *     npm run test:drizzle-1 [-- VERSION…]
 */
import { spawnSync } from 'node:child_process';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { run } from '../package/program.js';
import provideAll from '../support/servers/provide-all.js';

const ROOT = join(__dirname, '../..');
/** The first has `prepareRelationalQuery` for every database. The second binds `transaction()` on PostgreSQL. The third has a driver of its own. */
const VERSIONS = ['1.0.0-beta.21', '1.0.0-rc.1', '1.0.0-rc.6'];
const SPECS = [
  'test/orms/drizzle-queries',
  'test/contract/transactions',
  'test/orms/drizzle-statements',
  'test/orms/ended-connections',
  'test/orms/every-fault',
  'test/orms/local-settings',
  'test/orms/on-begin',
];

const installed = createRequire(join(ROOT, 'package.json'));

async function passes(version: string, folder: string): Promise<boolean> {
  writeFileSync(join(folder, 'package.json'), '{ "private": true }');
  const install = ['install', '--no-audit', '--no-fund', '--legacy-peer-deps', `drizzle-orm@${version}`];
  await run({ file: 'npm', args: install, cwd: folder, limit: 300_000 });
  const ours = installed('./jest.config.js') as {
    readonly moduleNameMapper: object;
    readonly transformIgnorePatterns: readonly string[];
  };
  const config = {
    ...ours,
    projects: undefined,
    modulePaths: [join(ROOT, 'node_modules')],
    moduleNameMapper: {
      '^drizzle-orm(/.*)?$': ['/index.cjs', '/index.js', '.cjs', '.js'].map((end) =>
        join(folder, `node_modules/drizzle-orm$1${end}`),
      ),
      ...ours.moduleNameMapper,
    },
    // Later versions have only ES modules.
    transformIgnorePatterns: ours.transformIgnorePatterns.map(
      (pattern) => `^(?!.*/drizzle-orm/).*${pattern}`,
    ),
  };
  const options = ['--config', JSON.stringify(config), '--runInBand', '-t', 'Drizzle'];
  const jest = [installed.resolve('jest/bin/jest'), ...options, ...SPECS];
  return spawnSync(process.execPath, jest, { cwd: ROOT, stdio: 'inherit' }).status === 0;
}

async function main(): Promise<void> {
  await provideAll();
  for (const version of process.argv.length > 2 ? process.argv.slice(2) : VERSIONS) {
    console.log(`Drizzle ${version}`);
    const folder = mkdtempSync(join(tmpdir(), 'drizzle-'));
    if (!(await passes(version, folder).finally(() => rmSync(folder, { recursive: true }))))
      process.exitCode = 1;
  }
}

void main();
