/**
 * Supports tests that begin a transaction, send all queries through its TypeORM query runner, and roll it back at the end. A locked call
 * that needs a transaction gets a savepoint on that runner, and its queries go to that connection.
 *
 * The call also begins a separate transaction, which stays empty. Simply joining the test's transaction would cause three problems:
 * - The call's `afterCommit()` callbacks would never run.
 * - The locks of its nested calls would last to the end of the test.
 * - A lost lock would roll back the test's rows.
 *
 * A rollback to a savepoint also undoes the writes of other code. So only one call at a time has a savepoint, and this exclusive use of the
 * connection is called the call's **turn**. A turn lasts from the call's first write until its COMMIT or ROLLBACK. An earlier read gets a
 * short turn of its own, because on PostgreSQL a failed read would otherwise abort the test's transaction.
 *
 * Limits with `transaction: true`:
 * - Once a call has written, other calls wait until it ends, whatever their keys.
 * - Other calls also wait once a call has begun a nested transaction, opened a stream, locked rows, run `SET`, called an SQL function or
 *   sent ten reads.
 * - If no other turn begins during a second of waiting, the waiting call logs a warning, and goes on without a savepoint. Its writes are
 *   then not undone if it throws.
 * - A failed call undoes everything that was written since its first write. That includes writes by unrelated code and in `outsideLocks()`.
 * - If a failed call has left all its writing to a queue worker that was started earlier, those writes are not undone.
 * - On PostgreSQL, a query that fails outside a locked call or in `afterTransactionCommit` aborts the test's transaction.
 * - `SET LOCAL` lasts until the test ends.
 * - `txid_current()` is the same in every call.
 *
 * Limits with `typeormLock()`:
 * - Parallel calls can fail.
 * - `afterCommit()` callbacks never run.
 * - The locks of nested calls stay held until the test ends.
 * - `makeLost()` rolls back the test's whole transaction.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { nextImmediate } from '../../utils/next-immediate.js';
import type {
  CallInTest,
  LockTransactions,
  TestRunner,
  TransactionRequest,
} from '../../contracts/lock-transactions.js';
import { Latch } from '../../utils/promises.js';
import { isRead } from '../../sql/sql-text-analysis.js';
import { type OpenLevel, SingleConnection } from './single-connection.js';
import { QueryRunnerInterceptor } from './query-runner-interceptor.js';

/**
 * Matches a read that may have a lasting effect, and is therefore treated like a write: one with an assignment, a locking clause, or a call
 * of a function that may write or change a setting.
 */
const LASTING_EFFECT =
  /:=|\b(?:FOR|LOCK)\b|\b(?!(?:SELECT|DISTINCT|FROM|JOIN|ON|WHERE|AND|OR|NOT|IN|ANY|EXISTS|COUNT|SUM|MIN|MAX|AVG)\b)\w+["`]?\s*\(/i;

/**
 * Finds the table's name in `CREATE TEMP TABLE … ON COMMIT DROP`. Inside a test's transaction no real commit happens, so such tables are
 * dropped explicitly when the call ends. PostgreSQL's catalog doesn't show which tables they are.
 */
const DROPPED_AT_COMMIT =
  /\bTEMP(?:ORARY)?\s+TABLE\s+(?:IF\s+NOT\s+EXISTS\s+)?(\w+|"[^"]+")[\s(][^;]*?\bON\s+COMMIT\s+DROP\b/gi;

/**
 * Limits how many savepoints one locked call creates inside a test's transaction. Until its first write, a call normally gets a new
 * savepoint for each read. Thousands of those could pile up, and exhaust PostgreSQL's memory for locks. So at this limit, the call keeps
 * its current savepoint until it ends, and other calls have to wait for the connection.
 */
const MAX_TURNS = 10;

/**
 * When a call ends, it waits for at most this many further statements of work that it didn't await, such as a `save()`. The limit is needed
 * because a polling loop never sends a last statement.
 */
const MAX_LATE_STATEMENTS = 10;

const transactions = new WeakMap<TestRunner, TransactionOfTest>();

let savepoints = 0;

export class TransactionOfTest {
  readonly connection: SingleConnection;
  readonly uses: QueryRunnerInterceptor;

  private constructor(
    readonly runner: TestRunner,
    readonly isPostgres: boolean,
  ) {
    this.connection = new SingleConnection("a test's own transaction", () => begin(runner, isPostgres));
    this.uses = new QueryRunnerInterceptor(runner);
  }

  static of(runner: TestRunner, isPostgres: boolean): TransactionOfTest {
    return transactions.getOrInsertComputed(runner, () => new TransactionOfTest(runner, isPostgres));
  }

  run<T>(configured: LockTransactions, request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    const call = new Call(this, request);
    return this.uses.during(call, () =>
      configured.run({ ...request, inTest: call }, () => call.runMethod(work)).finally(() => call.rollBack()),
    );
  }
}

/**
 * A period in which one call has the test's connection to itself, inside a savepoint. `end` keeps or undoes the call's writes, and lets the
 * next call in.
 */
interface Turn {
  readonly begun: Promise<void>;
  end(isCommit: boolean): Promise<void>;
}

class Call implements CallInTest {
  private turn: Turn | undefined;
  private turns = 0;
  private usesOfTurn = 0;
  private keepsTurn = false;
  private isMethodRunning = false;
  private isOver = false;
  private readonly running = new Set<Promise<unknown>>();
  private readonly temporaryTables = new Set<string>();
  /**
   * Runs a function in the async context from before the call. The library's own statements, such as SAVEPOINT, are sent that way, so that
   * they aren't intercepted as queries of the call.
   */
  private readonly outside: ReturnType<typeof AsyncLocalStorage.snapshot>;

  constructor(
    private readonly test: TransactionOfTest,
    private readonly request: TransactionRequest,
  ) {
    this.outside = test.uses.as(undefined, () => AsyncLocalStorage.snapshot());
  }

  async runMethod<T>(work: () => Promise<T>): Promise<T> {
    this.isMethodRunning = true;
    try {
      return await work();
    } finally {
      this.isMethodRunning = false;
    }
  }

  connect(): Promise<unknown> | undefined {
    const { runner } = this.test;
    return runner.isTransactionActive ? runner.connect() : undefined;
  }

  use<T>(send: () => Promise<T>, sql?: string): Promise<T> {
    if (this.isOver) return send();
    const response: Promise<T> = this.sendInTurn(send, sql).finally(() => this.running.delete(response));
    this.running.add(response);
    return response;
  }

  private async sendInTurn<T>(send: () => Promise<T>, sql: string | undefined): Promise<T> {
    this.keepsTurn ||= sql === undefined || !isRead(sql) || LASTING_EFFECT.test(sql);
    for (const [, table] of sql?.matchAll(DROPPED_AT_COMMIT) ?? []) this.temporaryTables.add(table);
    const { begun } = (this.turn ??= this.outside(() => this.takeTurn()));
    // While TypeORM sends this statement, it may use the query runner again. The function `use` handles such an inner use:
    // - TypeORM's internal `connect()` has no SQL, and runs at once.
    // - A query from a TypeORM subscriber is handled like any other query of the locked call.
    const use: CallInTest['use'] = (inner, text) => (text === undefined ? inner() : this.use(inner, text));
    this.usesOfTurn += 1;
    try {
      await begun;
      return await this.test.uses.as({ use }, send);
    } catch (error) {
      this.keepsTurn = true;
      throw error;
    } finally {
      this.usesOfTurn -= 1;
      if (!this.keepsTurn && this.usesOfTurn === 0) await this.endTurn(true);
    }
  }

  async commit(): Promise<void> {
    const { runner, isPostgres } = this.test;
    await this.close();
    if (isPostgres && runner.isTransactionActive)
      for (const table of this.temporaryTables)
        await this.outside(() => runner.query(`DROP TABLE IF EXISTS pg_temp.${table} CASCADE`));
    await this.endTurn(true);
  }

  async rollBack(): Promise<void> {
    // The rollback is put off while the method still runs, and is called again afterwards. A method that has lost its lock can still write
    // through the test's query runner, and those writes must be undone too.
    if (this.isMethodRunning) return;
    await this.close();
    await this.endTurn(false).catch(() => undefined);
  }

  private async close(): Promise<void> {
    for (let left = MAX_LATE_STATEMENTS; left > 0 && this.running.size > 0; left -= 1) {
      await Promise.allSettled(this.running);
      await nextImmediate();
    }
    this.isOver = true;
    await Promise.allSettled(this.running);
  }

  private takeTurn(): Turn {
    const { connection } = this.test;
    const [begun, decision] = [new Latch<void>(), new Latch<boolean>()];
    const hold = async (): Promise<void> => {
      // Until a locked call first writes, each of its reads normally gets a short savepoint, after which other calls may use the test's
      // connection. With `keepsTurn`, the call stops taking a new savepoint for each read. That is set here in two cases:
      // - The call's wait for the connection has timed out, so each further read would have to wait again.
      // - The call has already created too many savepoints.
      this.keepsTurn ||= !connection.isActive || (this.turns += 1) >= MAX_TURNS;
      begun.set();
      if (!(await decision.promise)) throw new Error('The call has failed.');
    };
    // Waits for the test's connection, and opens the savepoint. The call's own `AbortSignal` is replaced with one that never aborts,
    // because a call that has lost its lock must still be able to read.
    const ended = connection.run({ ...this.request, signal: new AbortController().signal }, hold, true);
    return {
      begun: Promise.race([begun.promise, ended]),
      end(isCommit: boolean): Promise<void> {
        decision.set(isCommit);
        return ended;
      },
    };
  }

  private async endTurn(isCommit: boolean): Promise<void> {
    const { turn } = this;
    this.turn = undefined;
    await turn?.end(isCommit);
  }
}

/**
 * Sets a savepoint for a call inside the test's transaction. It uses plain SQL, and not TypeORM's `startTransaction()`. Otherwise, if the
 * test ended during a call, the test's `rollbackTransaction()` would roll back only that savepoint.
 */
async function begin(runner: TestRunner, isPostgres: boolean): Promise<OpenLevel> {
  const send = async (sql: string): Promise<unknown> => (runner.isTransactionActive ? runner.query(sql) : []);
  const savepoint = `SAVEPOINT locked_call_${(savepoints += 1)}`;
  await send(savepoint);
  return {
    // Imitates a commit by leaving the savepoint in place. A RELEASE would also end the savepoints that parallel code has created since. A
    // RELEASE is sent only if the call has run `SET TRANSACTION READ ONLY` on PostgreSQL, because that mode would otherwise last for the
    // rest of the test.
    async commit(): Promise<void> {
      if (!isPostgres) return;
      // Asks whether the call has made the transaction read-only. This query also fails if an earlier statement of the call has failed, so
      // the call then fails as it would at a real commit.
      const readOnly = (await send(
        "SELECT 1 WHERE current_setting('transaction_read_only') = 'on'",
      )) as readonly unknown[];
      if (readOnly.length > 0) await send(`RELEASE ${savepoint}`);
    },
    async rollBack(): Promise<void> {
      await send(`ROLLBACK TO ${savepoint}`);
    },
  };
}
