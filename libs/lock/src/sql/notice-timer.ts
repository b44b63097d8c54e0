import { clearTimeout, setTimeout } from 'node:timers';
import { LockConfigurationError } from '../contracts/lock-error.js';
import { Logger } from '../utils/logger.js';

/** Milliseconds between two writes of a process's notices, the rows in which it reports its stuck or lost locks to the dashboard. */
export const POST_INTERVAL_MS = 2_000;

/**
 * The real timer functions, saved when this module loads. With a test's fake timers, the repeating timer would make `runAllTimers()` run
 * for ever.
 */
const timers = { clearTimeout, setTimeout };

/**
 * Regularly writes a process's notices (its reports of stuck or lost locks) in the background, one write at a time. A failed write never
 * affects a locked call.
 */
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

  /**
   * Stops the timer. The rows that were last written are not deleted, because the connection may be closed already. Readers ignore them
   * after a few seconds.
   */
  stop(): void {
    this.isStopped = true;
    timers.clearTimeout(this.timer);
  }

  /**
   * Handles a failed write. Most errors are ignored, because the timer tries again. A configuration error, such as a missing privilege,
   * needs an operator, so it is logged once.
   */
  private fail(error: unknown): void {
    if (this.hasWarned || !(error instanceof LockConfigurationError)) return;
    this.hasWarned = true;
    new Logger('DistributedLock').warn(
      `Other servers and the CLI can't show the troubled locks of this process. ${error.message}`,
    );
  }
}
