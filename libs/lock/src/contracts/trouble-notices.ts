/**
 * With a SQL store, processes can't ask each other what they hold. So each process posts **notices** about its troubled locks in the store,
 * and reads the notices of the others for the dashboard. `observe/watch/trouble-notices.ts` describes the content of a notice.
 */
export interface LockNotices {
  /** From now on, posts the notices that `current` returns, every two seconds. While there are none, nothing is sent to the store. */
  join?(current: () => readonly Notice[]): void;
  /**
   * The notices of all running processes.
   *
   * @throws {LockUnavailableError} the store can't be reached.
   */
  read(): Promise<readonly PostedNotice[]>;
}

/** What one process says of one lock. */
export interface Notice {
  readonly key: string;
  /** The fencing token of the holder in this process. Another process uses it to request a forced release. */
  readonly token: number | undefined;
  readonly text: string;
}

export interface PostedNotice extends Pick<Notice, 'text'> {
  /** Milliseconds since the notice was posted, by the store's clock. */
  readonly age: number;
}
