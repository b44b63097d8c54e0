import type { LocalClock } from '../local-clock.js';

/** The least time between two checks. */
const CHECK_PAUSE_MS = 5_000;

const MAX_SILENCE_MS = 2_000;

/**
 * Notices that the socket for messages has fallen silent, where that is a second socket (RESP2). No command waits for a reply
 * there, so every hand-off would get lost unnoticed. It checks only while locks are used, and never on a Cluster. Until the socket is
 * replaced, waiters can fail with `LockBusyError` for some seconds.
 */
export class InboxWatch {
  isSilent = false;
  private checkedAt: number;

  /** @param subscribe - subscribes to the inbox once more, which changes nothing. An ACL may forbid PING. */
  constructor(
    private readonly subscribe: () => Promise<unknown>,
    private readonly clock: LocalClock,
    private readonly onSilence: () => void,
  ) {
    this.checkedAt = clock.now();
  }

  checkIfDue(): void {
    const now = this.clock.now();
    if (now < this.checkedAt + CHECK_PAUSE_MS) return;
    this.checkedAt = now;
    let hasReplied = false;
    // A socket that closes rejects the command.
    const onReply = (): void => {
      hasReplied = true;
      this.isSilent = false;
    };
    this.subscribe().then(onReply, onReply);
    const judge = (): void => {
      if (hasReplied) return;
      this.isSilent = true;
      this.onSilence();
    };
    // This process may have been paused, so it first reads what has arrived.
    setTimeout(() => setImmediate(judge), MAX_SILENCE_MS).unref();
  }
}
