import { execFileSync } from 'node:child_process';
import { cpus, release, totalmem, type } from 'node:os';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { postgresPrograms } from '../../../demo/databases/throwaway-postgres';
import { isInstalled, requireServer } from '../../../test/support/servers/server-package';
import { REDIS_ENTRIES } from '../contestants/index';

/** On what, with what and under which load it was measured. */
export interface Machine {
  readonly cpu: string;
  readonly cores: number;
  readonly memory: string;
  readonly system: string;
  readonly node: string;
  /** Processes that wanted to run in the minute before the run began: without other work, near 0. */
  readonly loadBefore: number;
  readonly servers: Readonly<Record<string, string>>;
  readonly packages: Readonly<Record<string, string>>;
}

const OTHER_PACKAGES = ['async-mutex', 'typeorm', 'typeorm-transactional', 'pg', 'mysql2'];

/** Call it after the run, because a benchmark installs the servers that it lacks. */
export function describeMachine(loadBefore: number): Machine {
  const processors = cpus();
  return {
    cpu: processors[0]?.model.trim() ?? 'unknown',
    cores: processors.length,
    memory: `${Math.round(totalmem() / 2 ** 30)} GiB`,
    system: `${type()} ${release().split('-')[0]}`,
    node: process.version,
    loadBefore,
    servers: {
      Redis: versionOf('redis-server', /v=(\S+)/),
      PostgreSQL: isInstalled('postgresql')
        ? versionOf(postgresPrograms().postgres, /\) (\S+)/)
        : 'not there',
      MySQL: isInstalled('mysql') ? versionOf(requireServer('mysql'), /Ver (\S+)/) : 'not there',
      MariaDB: versionOf('mariadbd', /Ver ([\d.]+)/),
    },
    packages: Object.fromEntries(
      [...REDIS_ENTRIES.flatMap((entry) => entry.package ?? []), ...OTHER_PACKAGES].map((name) => [
        name,
        packageVersion(name),
      ]),
    ),
  };
}

function versionOf(program: string, pattern: RegExp): string {
  try {
    return pattern.exec(execFileSync(program, ['--version'], { encoding: 'utf8' }))?.[1] ?? 'unknown';
  } catch {
    return 'not there';
  }
}

function packageVersion(name: string): string {
  const file = join(__dirname, '../../../../node_modules', name, 'package.json');
  try {
    return (JSON.parse(readFileSync(file, 'utf8')) as { readonly version: string }).version;
  } catch {
    return 'not there';
  }
}
