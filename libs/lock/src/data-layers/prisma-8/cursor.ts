/**
 * The rows of a read that occupies its transaction's connection until its last row. If the application takes a lock in a loop over those
 * rows, the lock's statements would wait for that connection for ever. So {@link readRest} can fetch the remaining rows into memory.
 */
export class Cursor implements AsyncIterator<object> {
  private rows: AsyncIterator<object>;
  private lastStep: Promise<unknown> = Promise.resolve();

  /** @param open - the open cursors of the transaction. This cursor is among them until it frees the connection. */
  constructor(
    source: AsyncIterable<object>,
    private readonly open: Set<Cursor>,
  ) {
    this.rows = source[Symbol.asyncIterator]();
    open.add(this);
  }

  next(): Promise<IteratorResult<object>> {
    return this.inTurn(async () => {
      const step = await this.rows.next();
      if (step.done === true) this.open.delete(this);
      return step;
    });
  }

  return(): Promise<IteratorResult<object>> {
    this.open.delete(this);
    return this.inTurn(async () => (await this.rows.return?.()) ?? { done: true, value: undefined });
  }

  /** If the read fails, the reader gets the error in place of its next row. */
  readRest(): Promise<unknown> {
    this.open.delete(this);
    return this.inTurn(() => {
      const source = this.rows;
      const rest = Array.fromAsync({ [Symbol.asyncIterator]: () => source });
      this.rows = (async function* (): AsyncGenerator<object> {
        yield* await rest;
      })();
      return Promise.allSettled([rest]);
    });
  }

  private inTurn<T>(step: () => Promise<T>): Promise<T> {
    const result = this.lastStep.then(step);
    this.lastStep = result.catch(() => undefined);
    return result;
  }
}
