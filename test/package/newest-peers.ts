/**
 * Runs the tests with the packages that the manual's `npm i` lines bring today. Some of them need a newer Node than the project, so it
 * installs them into a copy of the project, and tests on Node 24.
 *
 *     npm run test:newest-peers [-- ARGUMENTS OF JEST]
 */
import { execFileSync, spawnSync } from 'node:child_process';
import { cpSync, existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { delimiter, dirname, join } from 'node:path';
import provideAll from '../support/servers/provide-all.js';
import { nodeVersions } from './node-versions.js';

const ROOT = join(__dirname, '../..');

/** The peers, and the clients and adapters that users install with them. */
const PEERS =
  /^(@mikro-orm\/.*|@nestjs-cls\/.*|@prisma\/.*|@nestjs\/(?!cli).*|@opentelemetry\/api|nestjs-cls|typeorm.*|sequelize.*|drizzle-orm|knex|kysely|mongoose|ioredis|pg|postgres|mysql2)$/;

/** Jest has to compile these. */
const ES_MODULES = '@mikro-orm|kysely|postgres';

const SPECS = [
  'test/contract/(redis|quorum|sql-postgres|typeorm-postgres).contract',
  'test/contract/transactions',
  'test/nest/health',
  'test/typeorm/(outer-transactions|typeorm-layer)',
  'test/orms',
  'test/programs/programs.spec',
  'open-telemetry',
];

function copyProject(folder: string): void {
  const files = execFileSync('git', ['ls-files', '-z', '-co', '--exclude-standard'], { cwd: ROOT });
  for (const file of String(files).split('\0'))
    if (file !== '' && existsSync(join(ROOT, file))) cpSync(join(ROOT, file), join(folder, file));
}

/** The copy has one manifest, so that no package is installed in two versions. */
function install(folder: string, env: NodeJS.ProcessEnv): void {
  const read = (file: string): Record<string, object> =>
    JSON.parse(readFileSync(join(folder, file), 'utf8')) as Record<string, object>;
  const top = read('package.json');
  const devDependencies = { ...top['devDependencies'], ...read('tools/package.json')['devDependencies'] };
  writeFileSync(
    join(folder, 'package.json'),
    JSON.stringify({ ...top, devDependencies, workspaces: undefined }),
  );
  const peers = [...Object.keys(devDependencies).filter((name) => PEERS.test(name)), '@mikro-orm/decorators'];
  const args = [
    'install',
    '--save-dev',
    '--ignore-scripts',
    '--loglevel=error',
    ...peers.map((name) => `${name}@latest`),
  ];
  execFileSync('npm', args, { cwd: folder, env, stdio: 'inherit' });
  for (const name of peers) console.log(name, read(`node_modules/${name}/package.json`)['version']);
}

function configOf(folder: string): object {
  const ours = createRequire(join(folder, 'package.json'))('./jest.config.js') as {
    readonly moduleNameMapper: object;
    readonly transformIgnorePatterns: readonly string[];
  };
  const mikroOrm = join(folder, 'node_modules/@mikro-orm');
  return {
    ...ours,
    projects: undefined,
    moduleNameMapper: {
      'mikro-orm-decorators$': join(mikroOrm, 'decorators/legacy/index.js'),
      '^@mikro-orm/([a-z]+)$': join(mikroOrm, '$1/index.js'),
      ...ours.moduleNameMapper,
    },
    transformIgnorePatterns: ours.transformIgnorePatterns.map(
      (pattern) => `^(?!.*/node_modules/(${ES_MODULES})/).*${pattern}`,
    ),
  };
}

async function test(folder: string): Promise<number> {
  await provideAll();
  const nodes = process.version.startsWith('v24.') ? [] : await nodeVersions(join(folder, 'nodes'));
  const node = nodes.find(({ name }) => name === 'Node 24')?.file ?? process.execPath;
  const env = { ...process.env, PATH: dirname(node) + delimiter + process.env['PATH'] };
  copyProject(folder);
  install(folder, env);
  const given = process.argv.slice(2);
  const specs = given.every((each) => each.startsWith('-')) ? SPECS : [];
  const args = [
    'node_modules/jest/bin/jest.js',
    '--config',
    JSON.stringify(configOf(folder)),
    ...specs,
    ...given,
  ];
  return spawnSync(node, args, { cwd: folder, env, stdio: 'inherit' }).status ?? 1;
}

async function main(): Promise<void> {
  const folder = mkdtempSync(join(tmpdir(), 'newest-peers-'));
  process.exitCode = await test(folder).finally(() => rmSync(folder, { recursive: true }));
}

void main();
