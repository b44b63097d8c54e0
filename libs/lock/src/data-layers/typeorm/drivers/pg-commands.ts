import type { EventEmitter } from 'node:events';

/** A client of `pg`. Its `connection` is private, and the native client has none. */
export interface PgProtocol {
  readonly connection?: EventEmitter;
}

/**
 * Calls the listener with the tag of each statement that the server completes, such as `COMMIT`, until the returned function is
 * called. The tags of other code's statements come, too: a tracer may send a `SET` before each query.
 */
export function listenToCommands({ connection }: PgProtocol, listener: (tag: string) => void): () => void {
  const onComplete = ({ text }: { readonly text: string }): void => listener(text);
  connection?.on('commandComplete', onComplete);
  return () => connection?.off('commandComplete', onComplete);
}
