import { chmodSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { findProgram } from '../../../demo/databases/find-program';
import { runTool } from '../../../demo/databases/run-tool';
import { isInstalling, withInstallLock } from './install-lock';
import { condaCommand, isInstalled, requireServer, SERVER_PACKAGES, type ServerKind } from './server-package';

export interface ProvideOptions {
  /** Gets a line per change to this machine, and one if it has to wait. */
  readonly say: (line: string) => void;
}

/**
 * Installs a server if it is missing. That needs Debian and root, or micromamba for MySQL and MongoDB.
 *
 * @throws {MissingServer} it can't be installed. The message says how to get it.
 */
export async function provideServer(kind: ServerKind, options: ProvideOptions): Promise<void> {
  await tryToProvide(kind, options);
  requireServer(kind);
}

/** As {@link provideServer}, but resolves to whether the server is there. */
export async function tryToProvide(kind: ServerKind, { say }: ProvideOptions): Promise<boolean> {
  if (isInstalled(kind) && !isInstalling()) return true;
  await withInstallLock(() => installIfMissing(kind, say), say);
  return isInstalled(kind);
}

async function installIfMissing(kind: ServerKind, say: ProvideOptions['say']): Promise<void> {
  if (isInstalled(kind)) return;
  const { name, debianPackage } = SERVER_PACKAGES[kind];
  const [file, ...args] = condaCommand(kind) ?? [];
  const tellFailure = (error: unknown): void => say(`That failed: ${String(error)}`);
  if (file !== undefined && findProgram(file)) {
    say(`${name} is missing: running ${file} ${args.join(' ')}`);
    await runTool({ file, args }).catch(tellFailure);
  } else if (debianPackage !== undefined && process.getuid?.() === 0 && findProgram('apt-get')) {
    say(`${name} is missing: installing Debian's package ${debianPackage} (it starts no service).`);
    await installWithoutStarting(debianPackage).catch(tellFailure);
  }
}

/** The programs with which the scripts of a package start its service. */
const SERVICE_PROGRAMS = [
  'invoke-rc.d',
  'deb-systemd-invoke',
  'deb-systemd-helper',
  'update-rc.d',
  'service',
  'systemctl',
];

/**
 * Keeps apt from starting the service: its scripts first find programs in the PATH that do nothing. Debian's own way is the
 * file /usr/sbin/policy-rc.d, but that would stay if this process were killed.
 */
async function installWithoutStarting(debianPackage: string): Promise<void> {
  const shadow = mkdtempSync(join(tmpdir(), 'nestjs-distributed-lock-apt-'));
  chmodSync(shadow, 0o755);
  try {
    for (const program of SERVICE_PROGRAMS) {
      writeFileSync(join(shadow, program), '#!/bin/sh\nexit 0\n', { mode: 0o755 });
    }
    const install = () => aptGet(['install', '-y', '--no-install-recommends', debianPackage], shadow);
    await install().catch(async () => {
      // The list of packages is missing or too old.
      await aptGet(['update'], shadow);
      await install();
    });
  } finally {
    rmSync(shadow, { recursive: true, force: true });
  }
}

async function aptGet(args: readonly string[], shadow: string): Promise<void> {
  await runTool({
    file: 'apt-get',
    args: [
      ...['-q', '-o', `DPkg::Path=${shadow}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin`],
      // Another process may be installing, too.
      ...['-o', 'DPkg::Lock::Timeout=120', '-o', 'Acquire::Retries=3'],
      ...args,
    ],
    cwd: '/',
    env: { DEBIAN_FRONTEND: 'noninteractive', NEEDRESTART_SUSPEND: '1' },
  });
}
