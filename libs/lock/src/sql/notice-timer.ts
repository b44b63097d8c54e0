import { clearTimeout, setTimeout } from 'node:timers';
import { LockConfigurationError } from '../contracts/lock-error.js';
import { Logger } from '../utils/logger.js';

/** Milliseconds between two posts of a process. */
export const POST_INTERVAL_MS = 2_000;

/** Read at load, so that the fake timers of a test don't run for ever. */
const timers = { clearTimeout, setTimeout };

/** Posts the notices of a process in the background, one post at a time. No failure reaches a locked call. */
export class NoticeTimer {
  isStopped = false;
  private timer: NodeJS.Timeout | undefined;
  private hasWarned = false;

  start(post: () => Promise<void>): void {
    timers.clearTimeout(this.timer);
    if (this.isStopped) return;
    const beat = (): Promise<void> => post().catch((error: unknown) => this.fail(error));
    this.timer = timers.setTimeout(() => void beat().then(() => this.start(post)), POST_INTERVAL_MS).unref();
  }

  /** The last notices stay, because the connection may be closed already. Readers skip them after a few seconds. */
  stop(): void {
    this.isStopped = true;
    timers.clearTimeout(this.timer);
  }

  /** The next beat tries again. Only a missing right needs a person. */
  private fail(error: unknown): void {
    if (this.hasWarned || !(error instanceof LockConfigurationError)) return;
    this.hasWarned = true;
    new Logger('DistributedLock').warn(
      `Other servers and the command can't show the troubled locks of this process. ${error.message}`,
    );
  }
}
