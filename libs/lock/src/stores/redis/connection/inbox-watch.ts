import type { LocalClock } from '../local-clock.js';

/** The least time between two checks that the Pub/Sub socket still responds. */
const CHECK_PAUSE_MS = 5_000;

const MAX_SILENCE_MS = 2_000;

/**
 * Checks that the socket for Pub/Sub messages is still alive. Under the protocol RESP2, that is a separate socket on which no command waits
 * for a reply. If it died, the messages that give a lock to a waiter would get lost unnoticed.
 *
 * The check runs only while locks are in use, and never on a Cluster. Replacing a dead socket takes some seconds, in which waiters can fail
 * with `LockBusyError`.
 */
export class InboxWatch {
  isSilent = false;
  private checkedAt: number;

  /**
   * Sets up the check of the Pub/Sub socket.
   *
   * @param subscribe - probes the socket by repeating an existing subscription, which changes nothing but gets a reply. PING isn't used,
   *   because an ACL may forbid it.
   */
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
    // Even an error reply shows that the socket is alive. If the error is that the socket has closed, `Connection` notices that by itself.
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
    // `setImmediate` lets Node read a reply that has already arrived. After this process was paused, timers run before sockets are read.
    setTimeout(() => setImmediate(judge), MAX_SILENCE_MS).unref();
  }
}
