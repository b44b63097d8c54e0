/**
 * Runs the tests of the peers with other versions than those of the lock file, in a copy of the project.
 *
 *     npm run test:peers -- newest [ARGUMENTS OF JEST]    what the manual's `npm i` lines bring today
 *     npm run test:peers -- older [ARGUMENTS OF JEST]     older versions that users still have
 */
import { execFileSync, spawnSync } from 'node:child_process';
import { cpSync, existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import provideAll from '../support/servers/provide-all.js';

const ROOT = join(__dirname, '../..');

/** The peers, and the clients and adapters that users install with them. */
const PEERS =
  /^(@mikro-orm\/.*|@nestjs-cls\/.*|@prisma\/.*|@nestjs\/(?!cli).*|@opentelemetry\/api|nestjs-cls|typeorm.*|sequelize.*|drizzle-orm|knex|kysely|mongoose|ioredis|pg|postgres|mysql2)$/;

const OLDER = [
  ...['core', 'mariadb', 'migrations', 'mysql', 'postgresql'].map((name) => `@mikro-orm/${name}@6.6.17`),
  ...['@mikro-orm/nestjs@6', 'nestjs-cls@6', '@nestjs-cls/transactional@3'],
  ...['drizzle-orm', 'prisma', 'typeorm'].map((name) => `@nestjs-cls/transactional-adapter-${name}@1`),
  ...['postgres', 'family-sql', 'framework', 'target-postgres'].map((name) => `@prisma/orm-${name}@8.0`),
  ...['kysely@0.28', 'postgres@3', 'typeorm-transactional@0.5'],
];

const SPECS = [
  'test/contract/(redis|quorum|sql-postgres|typeorm-postgres).contract',
  'test/contract/transactions',
  'test/nest/health',
  'test/typeorm/(outer-transactions|typeorm-layer)',
  'test/orms',
  'test/programs/programs.guard',
  'open-telemetry',
];

function copyProject(folder: string): void {
  const files = execFileSync('git', ['ls-files', '-z', '-co', '--exclude-standard'], { cwd: ROOT });
  for (const file of String(files).split('\0'))
    if (file !== '' && existsSync(join(ROOT, file))) cpSync(join(ROOT, file), join(folder, file));
}

/** The copy has one manifest, so that no package is installed in two versions. */
function install(folder: string, isOlder: boolean): void {
  const read = (file: string): Record<string, object> =>
    JSON.parse(readFileSync(join(folder, file), 'utf8')) as Record<string, object>;
  const top = read('package.json');
  const devDependencies = { ...top['devDependencies'], ...read('tools/package.json')['devDependencies'] };
  // MikroORM 6 refuses to start beside it.
  if (isOlder) Reflect.deleteProperty(devDependencies, '@mikro-orm/decorators');
  writeFileSync(
    join(folder, 'package.json'),
    JSON.stringify({ ...top, devDependencies, workspaces: undefined }),
  );
  const newest = Object.keys(devDependencies).flatMap((name) => (PEERS.test(name) ? `${name}@latest` : []));
  const peers = isOlder ? OLDER : newest;
  const args = ['install', '--save-dev', '--ignore-scripts', '--loglevel=error', ...peers];
  execFileSync('npm', args, { cwd: folder, stdio: 'inherit' });
  for (const name of peers.map((peer) => peer.slice(0, peer.lastIndexOf('@'))))
    console.log(name, read(`node_modules/${name}/package.json`)['version']);
}

function configOf(folder: string, isOlder: boolean): object {
  const ours = createRequire(join(folder, 'package.json'))('./jest.config.js') as {
    readonly moduleNameMapper: object;
  };
  // MikroORM 6 has its decorators in its core.
  const decorators = isOlder ? { '^@mikro-orm/decorators/legacy$': '@mikro-orm/core' } : {};
  return { ...ours, projects: undefined, moduleNameMapper: { ...decorators, ...ours.moduleNameMapper } };
}

async function test(folder: string): Promise<number> {
  const [versions, ...given] = process.argv.slice(2);
  if (versions !== 'newest' && versions !== 'older')
    throw new Error('Choose the versions: "npm run test:peers -- newest" or "npm run test:peers -- older".');
  const isOlder = versions === 'older';
  await provideAll();
  copyProject(folder);
  install(folder, isOlder);
  const specs = given.every((each) => each.startsWith('-')) ? SPECS : [];
  const config = JSON.stringify(configOf(folder, isOlder));
  const args = ['node_modules/jest/bin/jest.js', '--config', config, ...specs, ...given];
  return spawnSync(process.execPath, args, { cwd: folder, stdio: 'inherit' }).status ?? 1;
}

async function main(): Promise<void> {
  const folder = mkdtempSync(join(tmpdir(), 'other-peers-'));
  process.exitCode = await test(folder).finally(() => rmSync(folder, { recursive: true }));
}

void main();
