/** Sends the statements that begin, release and roll back the savepoints of a transaction. */
import { Logger } from '../../utils/logger.js';
import { currentFrame, holderAround } from '../../core/call-tree/frames.js';
import { queryFunctions, mayCall } from '../../sql/stored-function-lookup.js';
import type { ConnectionQueue } from './connection-queue.js';
import { Level, type SavepointMaker } from './transaction-level.js';
import type { Link } from './transaction-link.js';
import { SAVEPOINT_INTERLEAVE_DELAY_MS } from './interleave-delays.js';
import { savepointBySql } from './savepoint.js';
import type { Wording } from './transaction-source.js';

/**
 * The advice for work that a transaction's code has not awaited. It names `afterCommit()` before `outsideLocks()`, because only
 * `afterCommit()` waits for the commit.
 */
export const UNAWAITED_ADVICE =
  'An await is probably missing. Await that work before the method returns, or start it after the commit, with ' +
  'afterCommit(() => …). If it must also run after a rollback, start it in outsideLocks(() => …)';

/** The transaction that the savepoints belong to. This interface lists only the members of `Transaction` that this file uses. */
interface Owner {
  readonly link: Link;
  /** What messages call the transaction. */
  readonly name: string;
  readonly wording: Wording;
  fail(cause: Error): void;
  refusal(): Error;
  usageError(reason: string): Error;
}

/**
 * Begins and ends the savepoints of one transaction in the database. The methods send their SQL at once, because `Transaction` has waited
 * for the connection to be free before it calls them.
 */
export class SavepointStack {
  private count = 0;

  constructor(
    private readonly owner: Owner,
    private readonly queue: ConnectionQueue,
  ) {}

  /**
   * Begins a savepoint in the database, and returns the `Level` that tracks it.
   *
   * @param parent - the transaction or savepoint whose code begins the new savepoint
   */
  async begin(parent: Level, isManual: boolean, make = this.nextMaker()): Promise<Level> {
    const level = new Level(parent, this.queue.top, isManual);
    level.call = holderAround(currentFrame());
    this.queue.top = level;
    try {
      level.savepoint = await make(level);
    } catch (error) {
      this.pop(level);
      throw error;
    }
    return level;
  }

  async release(level: Level, result: unknown): Promise<void> {
    await this.sendRelease(level, result);
    level.keep();
    this.pop(level);
  }

  /**
   * Releases the newest savepoint and at once begins it again, so that a later rollback doesn't undo the work done so far. The same `Level`
   * object tracks the new savepoint.
   */
  async restart(level: Level): Promise<void> {
    await this.sendRelease(level);
    level.mergeIntoEnclosing();
    level.savepoint = level.handle = undefined;
    level.savepoint = await this.nextMaker()(level).catch((error: unknown) => {
      this.owner.fail(error as Error);
      throw error;
    });
  }

  /**
   * Rolls back a savepoint and all savepoints inside it. Never rejects: if the rollback fails, or would also undo the work of other code,
   * the whole transaction fails.
   */
  async rollBack(level: Level, error: unknown): Promise<void> {
    const { owner, queue } = this;
    const { savepoints } = queue;
    const undone = savepoints.slice(0, savepoints.indexOf(level) + 1);
    if (undone.length === 0) return;
    try {
      if (undone.some((each) => !each.isUndone || each.harmsOthers)) throw undoneWorkError(owner);
      for (const { savepoint } of undone.slice(0, -1)) {
        if (savepoint?.isOfClient === true) await savepoint.rollBack(owner.refusal());
      }
      await level.savepoint?.rollBack(error);
      for (const each of undone) this.pop(each);
      const reads = undone.flatMap((each) => each.possiblyWritingReads);
      const functions = reads.length === 0 ? [] : await this.askFunctions();
      if (reads.some((sql) => mayCall(sql, functions))) throw undoneWorkError(owner);
      if (queue.wasReadBeside(level)) warnOfRead(owner);
      owner.link.savepointUndone?.();
    } catch (failure) {
      owner.fail(failure as Error);
    }
  }

  /**
   * Runs a read that code sends after its savepoint was rolled back. The read may write through a function, as in `SELECT create_order()`.
   * So it gets a savepoint of its own, which is rolled back too. Only PostgreSQL can also make that savepoint read-only.
   */
  async withoutWrites<T>(read: () => Promise<T>): Promise<T> {
    const { owner } = this;
    const level = await this.begin(this.queue.top, false);
    try {
      if (owner.link.family === 'postgres') await owner.link.send?.('SET TRANSACTION READ ONLY');
      return await read();
    } finally {
      level.state = 'undone';
      await this.rollBack(level, owner.refusal());
    }
  }

  /** Queries the database for the stored functions that may write. The list is remembered for the whole data source. */
  async askFunctions(): Promise<readonly string[]> {
    const { link } = this.owner;
    if (link.family === undefined) return [];
    const functions = await queryFunctions(link.family, async (sql) => link.send?.(sql));
    if (link.source !== undefined) link.source.functions = functions;
    return functions;
  }

  warnOfSecondManual(): void {
    const { link, wording } = this.owner;
    link.source?.warnOnce(
      `In ${this.queue.top.call?.label ?? 'a transaction'}, a second transaction without a callback has waited ` +
        `${SAVEPOINT_INTERLEAVE_DELAY_MS / 1_000} s for the end of the first. Both are savepoints on one connection, and without a callback ` +
        `the library can't tell a nested one from a parallel one. ${wording.useCallback}.`,
    );
  }

  /**
   * Warns that a locked method has left a savepoint open. Called when the commit has timed out waiting for that savepoint, and rolls it
   * back because no write was seen in it.
   */
  warnOfOpenSavepoint(): void {
    const { link, wording } = this.owner;
    const { call, isManual } = this.queue.top;
    if (call === undefined) return;
    const [what, cure] = isManual
      ? [wording.manual, `Look for a return that skips its commit or rollback. ${wording.useCallback}`]
      : ['a nested transaction', UNAWAITED_ADVICE];
    link.source?.warnOnce(
      `${call.label} has left ${what} open, so the commit has waited for seconds, and then rolled back its savepoint. ${cure}.`,
    );
  }

  private nextMaker(): SavepointMaker {
    const { link } = this.owner;
    const bySql: SavepointMaker = () =>
      savepointBySql((sql) => link.send?.(sql), `lock_level_${(this.count += 1)}`);
    return link.nextSavepoint?.() ?? bySql;
  }

  private async sendRelease(level: Level, result?: unknown): Promise<void> {
    try {
      await level.savepoint?.release(result);
    } catch (error) {
      if (level.savepoint?.isOfClient === true) {
        level.state = 'undone';
        await this.rollBack(level, error);
      }
      throw error;
    }
  }

  private pop(level: Level): void {
    this.queue.top = level.enclosing ?? level;
    this.owner.link.savepointEnded?.();
    this.queue.regroup();
    level.ended.set(level.state === 'kept');
  }
}

function undoneWorkError(owner: Owner): Error {
  return owner.usageError(
    'a nested transaction was rolled back, and with it the work of code that ran beside it. Send that work through ' +
      `${owner.wording.handle}, or start it after that transaction has ended`,
  );
}

function warnOfRead({ name, wording: { manual, useCallback, handle } }: Owner): void {
  new Logger('DistributedLock').warn(
    `In the ${name}, ${manual} has rolled back changes that a read beside it may have seen. ${useCallback}, or read through ${handle}.`,
  );
}
