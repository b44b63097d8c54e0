import { accessSync, constants, readdirSync, statSync } from 'node:fs';
import { delimiter, join } from 'node:path';

/** Where installers put programs without adding them to the PATH. `*` stands for a version. */
const USUAL_FOLDERS: readonly string[] = [
  // Debian, Red Hat
  '/usr/sbin',
  '/usr/lib/postgresql/*/bin',
  '/usr/pgsql-*/bin',
  // Homebrew on Apple silicon and on Intel
  ...['/opt/homebrew', '/usr/local'].flatMap((prefix) =>
    ['bin', 'opt/postgresql*/bin', 'opt/mariadb*/bin', 'opt/mysql*/bin', 'opt/redis*/bin'].map(
      (folder) => `${prefix}/${folder}`,
    ),
  ),
  // MacPorts
  '/opt/local/bin',
  '/opt/local/lib/postgresql*/bin',
  '/opt/local/lib/mariadb*/bin',
  // Installers and applications of macOS
  '/Library/PostgreSQL/*/bin',
  '/Applications/Postgres.app/Contents/Versions/*/bin',
  '/Applications/Chromium.app/Contents/MacOS',
  '/Applications/Google Chrome.app/Contents/MacOS',
];

/** Where a program is: in the PATH, or where Linux and macOS usually keep it. */
export function findProgram(name: string, folders: readonly string[] = programFolders()): string | undefined {
  return folders.map((folder) => join(folder, name)).find(isProgram);
}

/** The folders of the PATH, then the usual ones below `root`. */
export function programFolders(path: string = process.env.PATH ?? '', root: string = '/'): string[] {
  const usual = USUAL_FOLDERS.flatMap((pattern) => versionsOf(root, pattern));
  return [...path.split(delimiter).filter((folder) => folder !== ''), ...usual];
}

/** A folder per installed version, the newest first. */
function versionsOf(root: string, pattern: string): string[] {
  const [, parent, prefix, rest] = /^(.*)\/(.*)\*(.*)$/.exec(pattern) ?? [];
  if (parent === undefined) return [join(root, pattern)];
  return namesIn(join(root, parent))
    .filter((name) => name.startsWith(prefix))
    .sort((a, b) => b.localeCompare(a, 'en', { numeric: true }))
    .map((name) => join(root, parent, name, rest));
}

function namesIn(folder: string): string[] {
  try {
    return readdirSync(folder);
  } catch {
    return [];
  }
}

function isProgram(file: string): boolean {
  try {
    accessSync(file, constants.X_OK);
    return statSync(file).isFile();
  } catch {
    return false;
  }
}
