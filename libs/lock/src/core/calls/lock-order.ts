import { Logger } from '@nestjs/common';

/**
 * Warns in development when calls lock two resources in opposite orders, one inside the other. Two such calls can
 * deadlock until one gives up. Each pair of resources causes one warning.
 */
export class LockOrderCheck {
  private readonly logger = new Logger('DistributedLock');
  private readonly seen = new Map<string, string>();
  private readonly warned = new Set<string>();

  /** Notes that a call wants `inner` while it holds `outer`. Both are first segments of keys. */
  note(outer: string, inner: string, label: string): void {
    if (outer === inner) return;
    const order = JSON.stringify([outer, inner]);
    const opposite = JSON.stringify([inner, outer]);
    const other = this.seen.get(opposite);
    if (!this.seen.has(order)) {
      if (other === undefined && this.seen.size >= MAX_PAIRS) return;
      this.seen.set(order, here(label));
    }
    const pair = outer < inner ? order : opposite;
    if (other === undefined || this.warned.has(pair)) return;
    this.warned.add(pair);
    this.logger.warn(
      `"${outer}" and "${inner}" are locked in opposite orders, so two calls can deadlock until one times out. ` +
        'Lock both in one call, as an array of keys, or always in the same order.\n' +
        `"${inner}" inside "${outer}": ${this.seen.get(order)}\n"${outer}" inside "${inner}": ${other}`,
    );
  }
}

/** Each has a stack in memory, and the first segments of keys may vary without end. */
const MAX_PAIRS = 1_000;

/** Enough to show the caller, because this library has a dozen frames per lock. */
const FRAMES = 60;

/** Finds the library's folder in the frame of this file: among the sources, or in the package. */
const OWN_FOLDER = /[^\s()]*[/\\](?=core[/\\]calls[/\\]lock-order\.[jt]s|(?:esm|cjs)[/\\]parts[/\\])/;

/** The caller's own lines of the stack, without those of this library. */
function here(label: string): string {
  const limit = Error.stackTraceLimit;
  Error.stackTraceLimit = FRAMES;
  const [, ours = '', ...frames] = (new Error(label).stack ?? '').split('\n');
  Error.stackTraceLimit = limit;
  // An application's bundle has one file for everything: then all frames are shown.
  const folder = OWN_FOLDER.exec(ours)?.[0];
  const theirs = folder === undefined ? frames : frames.filter((frame) => !frame.includes(folder));
  return [label, ...theirs].join('\n');
}
