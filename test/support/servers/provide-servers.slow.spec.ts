/** An empty cache hides the servers of conda-forge, and scripts imitate the installers. */
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { delimiter, join } from 'node:path';
import { eventually } from '../eventually';
import { notRun } from '../not-run';
import { CACHE, programOf } from './server-package';

const ROOT = join(__dirname, '../../..');

/** Its programs are half installed for as long as the file `slow` exists. */
const MICROMAMBA = `#!/bin/sh
here=$(dirname "$0")
mkdir -p "$4/bin"
for program in mysqld mongod; do echo half > "$4/bin/$program"; chmod +x "$4/bin/$program"; done
basename "$4" >> "$here/installed"
while [ -e "$here/slow" ]; do sleep 0.1; done
for program in mysqld mongod; do echo whole > "$4/bin/$program"; done
`;

let folder: string;
let env: NodeJS.ProcessEnv;
/** The output of all processes of a test. */
let said: string;
const installed = () => readFileSync(join(folder, 'installed'), 'utf8').split('\n').filter(Boolean);

beforeAll(() => {
  for (const kind of ['mysql', 'mongodb'] as const)
    if (programOf(kind)?.startsWith(CACHE) === false)
      notRun(`No empty cache hides the ${kind} of this system.`);
});
beforeEach(() => {
  said = '';
  folder = mkdtempSync(join(tmpdir(), 'installers-'));
  writeFileSync(join(folder, 'micromamba'), MICROMAMBA, { mode: 0o755 });
  writeFileSync(join(folder, 'apt-get'), '#!/bin/sh\n', { mode: 0o755 });
  writeFileSync(join(folder, 'installed'), '');
  env = { PATH: folder + delimiter + process.env.PATH, XDG_CACHE_HOME: folder, TMPDIR: folder, CI: 'true' };
});
// Without the file `slow`, all processes of a failed test come to their end.
afterEach(() => rmSync(folder, { recursive: true }));

/** Runs the samples that need MySQL, as the slow tier. */
async function runJest(...args: string[]): Promise<string> {
  const ours = jest.requireActual<{ projects: { displayName: string }[] }>('../../../jest.config');
  const slow = ours.projects.find(({ displayName }) => displayName === 'slow');
  const samples = { roots: ['<rootDir>/test/support/sample-tests'], testRegex: 'needs-mysql' };
  // A file, because a configuration in an argument would overwrite that of the project.
  const config = join(folder, 'jest.config.json');
  writeFileSync(config, JSON.stringify({ ...ours, ...samples, projects: [{ ...slow, ...samples }] }));
  await once(startNode(['node_modules/jest/bin/jest.js', '--config', config, ...args]), 'close');
  return said;
}

function startInstaller(kind = 'mysql') {
  return startNode(['--import', 'tsx', join(__dirname, 'install-server.ts'), kind]);
}

function startNode(args: string[]) {
  const child = spawn(process.execPath, args, { cwd: ROOT, env: { ...process.env, ...env } });
  for (const stream of [child.stdout, child.stderr]) stream.on('data', (chunk) => (said += String(chunk)));
  return child;
}

describe('a run without MySQL and MongoDB', () => {
  it.each([[[]], [['needs-mysql.ts']]])(
    'installs no database that TEST_DATABASES leaves out, with %j',
    async (files) => {
      env = { ...env, CI: '', TEST_DATABASES: 'postgres' };
      expect(await runJest(...files)).toContain('TEST_DATABASES leaves out mysql');
      expect(installed()).not.toContain('mysql');
    },
  );

  it('installs only the server that a named file needs', async () => {
    expect(await runJest('needs-mysql.ts')).toContain('1 passed, 0 failed');
    expect(installed()).toEqual(['mysql']);
  });

  it('installs all servers when it names no file', async () => {
    expect(await runJest()).toContain('2 passed, 0 failed');
    expect(installed()).toEqual(['mysql', 'mongodb']);
  });
});

describe('an installation', () => {
  beforeEach(() => writeFileSync(join(folder, 'slow'), ''));

  it('runs once for parallel workers, and both wait for its end', async () => {
    // Without the limit, Jest runs two files that were fast before in one process.
    const running = runJest('needs-mysql', '--maxWorkers=2', '--workerIdleMemoryLimit=4GB');
    await eventually('one installs, and one waits', () => installed().length > 0 && said.includes('Waiting'));
    rmSync(join(folder, 'slow'));
    expect(await running).toContain('2 passed, 0 failed');
    expect(installed()).toEqual(['mysql']);
  });

  it('keeps a later test from a half-installed program', async () => {
    const ended = once(startInstaller(), 'exit');
    await eventually('it installs', () => installed().length > 0);
    const running = runJest('needs-mysql.ts');
    await eventually('the test waits', () => said.includes('Waiting'));
    rmSync(join(folder, 'slow'));
    expect(await running).toContain('1 passed, 0 failed');
    await ended;
  });

  it('blocks no other after its process was killed', async () => {
    const killed = startInstaller();
    await eventually('it installs', () => installed().length > 0);
    killed.kill('SIGKILL');
    await once(killed, 'exit');
    rmSync(join(folder, 'slow'));
    await once(startInstaller('mongodb'), 'exit');
    expect(installed()).toEqual(['mysql', 'mongodb']);
  });
});
