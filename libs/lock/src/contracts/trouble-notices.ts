/**
 * Shares **notices** between processes. A notice is a process's report of a lock in trouble, such as a stuck one. With a SQL store,
 * processes can't message each other. So each one writes its notices to the store, and reads those of the others for the dashboard.
 * `observe/watch/trouble-notices.ts` describes their content.
 */
export interface LockNotices {
  /**
   * Starts writing this process's reports of troubled locks to the store, every two seconds. `current` supplies the reports. While it
   * returns none, nothing is sent.
   */
  join?(current: () => readonly Notice[]): void;
  /**
   * The notices of all running processes.
   *
   * @throws {LockUnavailableError} the store can't be reached.
   */
  read(): Promise<readonly PostedNotice[]>;
}

/** One process's report of a lock in trouble, such as a stuck one. It is written to the store for other processes to read. */
export interface Notice {
  readonly key: string;
  /**
   * The fencing token of the call that holds the lock in the reporting process. With this token, another process can release that call's
   * lock by force.
   */
  readonly token: number | undefined;
  readonly text: string;
}

export interface PostedNotice extends Pick<Notice, 'text'> {
  /** Milliseconds since the notice was posted, by the store's clock. */
  readonly age: number;
}
