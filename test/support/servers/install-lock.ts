/**
 * Lets one process of this machine install at a time. A process announces itself by a file, and goes on if it then finds no file of
 * another living process. So a killed process blocks no other.
 */
import { randomUUID } from 'node:crypto';
import { existsSync, mkdirSync, readdirSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as pause } from 'node:timers/promises';

const FOLDER = join(tmpdir(), `nestjs-distributed-lock-installers-${process.getuid?.()}`);

/** While this is true, a program that is there may be half installed. */
export function isInstalling(): boolean {
  return installers().length > 0;
}

export async function withInstallLock<T>(install: () => Promise<T>, say: (line: string) => void): Promise<T> {
  const own = `${process.pid}-${randomUUID()}`;
  mkdirSync(FOLDER, { recursive: true });
  // oxlint-disable-next-line no-useless-assignment -- the next round of the loop reads it
  for (let attempt = 1; ; attempt += 1) {
    writeFileSync(join(FOLDER, own), '');
    try {
      if (installers().every((name) => name === own)) return await install();
    } finally {
      rmSync(join(FOLDER, own));
    }
    if (attempt === 1) say(`Waiting for another process that installs a server. ${FOLDER} has its id.`);
    // At random, because two processes that have come together have both stepped back.
    await pause(50 + Math.random() * 200);
  }
}

function installers(): string[] {
  return existsSync(FOLDER) ? readdirSync(FOLDER).filter(keepIfAlive) : [];
}

/** Removes the file of a process that has ended, because a later process could get its id. */
function keepIfAlive(name: string): boolean {
  try {
    return process.kill(parseInt(name), 0);
  } catch {
    rmSync(join(FOLDER, name), { force: true });
    return false;
  }
}
