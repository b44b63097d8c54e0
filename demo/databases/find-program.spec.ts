import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { basename, dirname, join } from 'node:path';
import { findProgram, programFolders } from './find-program';

describe('findProgram', () => {
  let root: string;

  beforeEach(() => (root = mkdtempSync(join(tmpdir(), 'programs-'))));
  afterEach(() => rmSync(root, { recursive: true }));

  const find = (name: string) => findProgram(name, programFolders(join(root, 'path'), root));

  function install(path: string, mode = 0o755) {
    const file = join(root, path);
    mkdirSync(dirname(file), { recursive: true });
    writeFileSync(file, '', { mode });
    return file;
  }

  it.each([
    '/usr/sbin/mariadbd',
    '/usr/lib/postgresql/15/bin/postgres',
    '/opt/homebrew/bin/redis-server',
    '/opt/homebrew/opt/postgresql@17/bin/postgres',
    '/usr/local/opt/mariadb@11.4/bin/mariadbd',
    '/opt/local/lib/postgresql16/bin/postgres',
    '/Applications/Postgres.app/Contents/Versions/17/bin/postgres',
    '/Applications/Google Chrome.app/Contents/MacOS/Google Chrome',
  ])('finds %s outside the PATH', (path) => {
    const file = install(path);
    expect(find(basename(path))).toBe(file);
  });

  it('prefers the PATH, then the newest version', () => {
    install('/opt/homebrew/opt/postgresql@9.6/bin/postgres');
    const newest = install('/opt/homebrew/opt/postgresql@17/bin/postgres');
    expect(find('postgres')).toBe(newest);
    const chosen = install('/path/postgres');
    expect(find('postgres')).toBe(chosen);
  });

  it('ignores folders, and files that are not executable', () => {
    install('/path/postgres/inside');
    install('/usr/sbin/postgres', 0o644);
    expect(find('postgres')).toBeUndefined();
  });
});
