// Installs what only the tests, the lint and the checks need, unless it is there. Each command that needs it runs this first.
//
// The packages must be in the top node_modules, because Nest and TypeORM look for their optional packages beside themselves. So this
// folder's manifest also has the packages of the top one, and its node_modules replaces the top one.
import { spawnSync } from 'node:child_process';
import { createHash } from 'node:crypto';
import { existsSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';

const tools = fileURLToPath(new URL('.', import.meta.url));
const modules = join(tools, '../node_modules');
const stamp = join(modules, '.tools');

if (!existsSync(stamp) || readFileSync(stamp, 'utf8') !== state()) {
  process.stderr.write('Installing the packages of the tests and checks.\n');
  const { status, error } = spawnSync('npm', ['ci', '--ignore-scripts', '--include=dev'], {
    cwd: tools,
    stdio: ['ignore', 2, 2],
  });
  if (error !== undefined) throw error;
  if (status !== 0) process.exit(status ?? 1);
  // It has the last build of the library.
  if (existsSync(join(modules, '.cache')))
    renameSync(join(modules, '.cache'), join(tools, 'node_modules/.cache'));
  rmSync(modules, { recursive: true, force: true });
  renameSync(join(tools, 'node_modules'), modules);
  writeFileSync(stamp, state());
}

/**
 * A digest of what should be installed, and of what is. The second changes when `npm install` at the top removes the tools.
 *
 * @returns {string}
 */
function state() {
  const hash = createHash('sha256');
  for (const file of [join(tools, 'package-lock.json'), join(modules, '.package-lock.json')])
    if (existsSync(file)) hash.update(readFileSync(file));
  return hash.digest('hex');
}
