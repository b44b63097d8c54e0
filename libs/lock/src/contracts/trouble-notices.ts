/**
 * How processes that can't ask each other tell of their troubled locks. Each posts **notices** in the store, and reads those of the
 * others. `observe/watch/trouble-notices.ts` says what a notice has.
 */
export interface LockNotices {
  /** From now on, posts every two seconds what `current` returns. While that is nothing, it sends nothing. */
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
  /** That of its holder in this process, by which others ask for a release. */
  readonly token: number | undefined;
  readonly text: string;
}

export interface PostedNotice extends Pick<Notice, 'text'> {
  /** Milliseconds since it was posted, by the store's clock. */
  readonly age: number;
}
