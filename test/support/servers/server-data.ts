import { createHash } from 'node:crypto';
import {
  chownSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  renameSync,
  rmSync,
  statfsSync,
  statSync,
} from 'node:fs';
import { join } from 'node:path';
import { runTool } from '../../../demo/databases/run-tool';
import { type SystemUser, throwawayFolder } from '../../../demo/databases/unprivileged-user';
import { CACHE } from './server-package';

/** False in the demo, the benchmarks and the other scripts. */
export const IS_TEST = process.env.JEST_WORKER_ID !== undefined;

const MEMORY = '/dev/shm';
/** Bytes. A container has 64 MB there, and a small machine needs its memory for the workers. */
const ROOM_IN_MEMORY = 4 * 2 ** 30;

/**
 * A new folder for a database. Tests get one in memory where Linux has room, unless TMPDIR names a place. As on a disk, what
 * a server has written outlasts its process.
 */
export function serverFolder(subject: string, user?: SystemUser): string {
  if (!IS_TEST || process.env.TMPDIR !== undefined || !hasRoomInMemory())
    return throwawayFolder(subject, user);
  const folder = mkdtempSync(join(MEMORY, `nestjs-distributed-lock-${subject}-`));
  if (user !== undefined) chownSync(folder, user.uid, user.gid);
  return folder;
}

function hasRoomInMemory(): boolean {
  if (!existsSync(MEMORY) || (statSync(MEMORY).mode & 0o007) !== 0o007) return false;
  const { bavail, bsize } = statfsSync(MEMORY);
  return bavail * bsize >= ROOM_IN_MEMORY;
}

/** Most of a new server's data is zeros. GNU's `cp` makes holes of them, which later copies skip. */
const SPARSE = process.platform === 'linux' ? ['--sparse=always'] : [];

/** All that the data of a new server depends on. */
interface Recipe {
  readonly name: string;
  readonly program: string;
  readonly args: readonly string[];
  readonly user?: SystemUser | undefined;
}

/**
 * Puts the data of a new server into the folder `data`. Making it takes several times as long as a start, so `make` runs only
 * the first time, and later servers get a copy.
 */
export async function copyEmptyData(
  recipe: Recipe,
  data: string,
  make: () => Promise<unknown>,
): Promise<void> {
  const { ctimeMs } = statSync(recipe.program);
  const digest = createHash('sha256').update(JSON.stringify([recipe, SPARSE, ctimeMs, process.getuid?.()]));
  const kept = join(CACHE, `${recipe.name}-data-${digest.digest('hex').slice(0, 12)}`);
  if (existsSync(kept)) return copy(kept, data);
  await make();
  // Another test file may have been faster, or the home is read-only. The server has its data either way.
  await keep(data, kept).catch(() => undefined);
}

async function keep(data: string, kept: string): Promise<void> {
  mkdirSync(CACHE, { recursive: true });
  const draft = mkdtempSync(`${kept}-`);
  try {
    await copy(data, join(draft, 'data'), SPARSE);
    renameSync(join(draft, 'data'), kept);
  } finally {
    rmSync(draft, { recursive: true, force: true });
  }
}

/** Unlike Node's `cp`, this one keeps the owner. */
async function copy(from: string, to: string, options: readonly string[] = []): Promise<void> {
  await runTool({ file: 'cp', args: ['-Rp', ...options, from, to] });
}
