/**
 * Records the writes that a locked call, or a transaction of the application, may have stored. After a lock is lost, `lost-lock.ts` rejects
 * a write only if it would be the call's first, so it must know of earlier ones.
 *
 * A write is treated as stored, unless the library knows that it was undone. Each write is kept as the string that `writeOf` returns for
 * its statement.
 */
import { processGlobal } from '../../utils/process-global.js';
import { statementsOf } from '../../sql/sql-text-analysis.js';
import { isRejectedByServer } from '../state/statement-failures.js';
import type { Transaction } from '../state/transaction.js';
import { CERTAIN_WRITE, type SentStatement } from './sent-statement.js';

export class WriteTracker {
  private readonly kept = new Set<string>();
  /** The writes that were sent, and have no response yet. */
  private running: Map<SentStatement, string> | undefined;
  /**
   * The writes that were sent inside the transaction of a call with `transaction: true`, by transaction. They are kept apart from the
   * stored writes, because they may still be rolled back.
   */
  private joined: Map<Transaction, Set<string>> | undefined;

  get all(): readonly string[] {
    this.settleEnded();
    const joined = [...(this.joined?.values() ?? [])].flatMap((writes) => [...writes]);
    return [...this.kept, ...(this.running?.values() ?? []), ...joined];
  }

  /**
   * Whether a statement that always writes, such as an UPDATE, has been stored already. If so, further writes needn't be tracked: after a
   * lost lock, the library rejects a write only if it would be the locked call's first.
   *
   * @param joined - an open transaction whose uncommitted writes are included
   */
  hasCertainWrite(joined: Transaction | undefined): boolean {
    return (
      this.kept.has(CERTAIN_WRITE) ||
      (joined !== undefined && this.joined?.get(joined)?.has(CERTAIN_WRITE) === true)
    );
  }

  add(writes: Iterable<string>): void {
    for (const write of writes) this.kept.add(write);
  }

  addJoined(write: string, transaction: Transaction): void {
    this.settleEnded();
    const joined = (this.joined ??= new Map<Transaction, Set<string>>());
    joined.getOrInsertComputed(transaction, () => new Set<string>()).add(write);
  }

  /**
   * Sends a write, and records it in each of the given trackers. If the server rejects the whole statement, nothing was stored, so the
   * write is not recorded.
   */
  static async sendFor<T>(
    owners: readonly WriteTracker[],
    write: string,
    sent: SentStatement,
    send: () => Promise<T>,
  ): Promise<T> {
    let isRefused = false;
    for (const owner of owners) (owner.running ??= new Map()).set(sent, write);
    try {
      return await send();
    } catch (error) {
      isRefused = isRejectedByServer(error) && isAtomic(sent);
      throw error;
    } finally {
      for (const owner of owners) {
        owner.running?.delete(sent);
        if (!isRefused) owner.kept.add(write);
      }
    }
  }

  private settleEnded(): void {
    for (const [transaction, writes] of this.joined ?? []) {
      if (!transaction.hasEnded) continue;
      if (transaction.isCommitted || !transaction.ending.isUndone(transaction.root)) this.add(writes);
      this.joined?.delete(transaction);
    }
  }
}

/** Whether a failed statement has stored nothing. A procedure, or a text of several statements, may have stored a part before its error. */
function isAtomic({ statement, family }: SentStatement): boolean {
  if (typeof statement !== 'string') return true;
  const parts = family === undefined ? [] : statementsOf(statement, family);
  return parts.length === 1 && /^(?:INSERT|UPDATE|DELETE|REPLACE|MERGE|WITH|SELECT)\b/i.test(parts[0]);
}

const byOwner = processGlobal('writes', () => new WeakMap<object, WriteTracker>());

export function writesOf(owner: object): WriteTracker {
  return byOwner.getOrInsertComputed(owner, () => new WriteTracker());
}
