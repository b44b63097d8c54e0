import { setTimeout as pause } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import { type Client, clientOf, type Query, rowsOf } from '../clients/clients.js';
import { confirmFences } from '../../transactions/old-fences.js';
import { endingRefused } from '../../transactions/reports.js';
import { ROUTES, type Router } from '../clients/routed-clients.js';
import type { FenceTable } from '../../transactions/snapshot.js';
import { HostLink, OWN_STATEMENT, type TransactionHost, type PatchedHost, patchHost } from './patches.js';
import { endingStatementOf } from '../../sql/statements.js';
import { keysOf, type TransactionFence, type TransactionRequest } from '../../contracts/lock-transactions.js';
import {
  LockConfigurationError,
  LockError,
  LockLostError,
  LockUnavailableError,
} from '../../contracts/lock-error.js';
import { ASK_VERSION, databaseOfVersion } from '../../sql/databases.js';
import { failureOf, hasCode } from '../../sql/failures.js';
import {
  blockedFence,
  checkFence,
  fenceOf,
  fenceWaitOf,
  lookAtFences,
  mayHaveLostRow,
  MIN_FENCE_ANSWER_MS,
} from '../../sql/fence.js';
import { lockTableIn } from '../../sql/lock-table.js';
import { MYSQL, NOT_PREPARABLE } from '../../sql/mysql/mysql.js';
import { play, type ScriptSession, type StatementResult } from '../../sql/script.js';
import type { SqlDatabase } from '../../sql/sql-database.js';
import { TablePurge } from '../../sql/table-purge.js';
import { currentFrame, runAt } from '../../core/tree/frames.js';
import { LAST_QUERY_LIMIT_MS } from '../../transactions/transaction.js';

/** One connection of `@nestjs-cls/transactional`, with transactions that a later holder of the lock can refuse. */
export class FencedHost {
  private readonly logger = new Logger('DistributedLock');
  private readonly client: Client;
  /** Undefined until the version of the database is known. */
  private database: SqlDatabase | undefined;
  private readonly watched: PatchedHost;
  private hasWarned = false;
  /** Made with the first fence, when the database is known. */
  private purge: TablePurge | undefined;

  constructor(
    host: TransactionHost,
    private readonly waitTime: number,
    query: Query | undefined,
  ) {
    this.client = clientOf(host.tx, query);
    this.watched = patchHost(host);
    const name = this.watched.canRoute ? this.client.name : undefined;
    this.watched.client = this.client;
    this.watched.route = (link) =>
      name && ROUTES[name](link.plainTx as never, this.watched.fallback, this.routerOf(link));
  }

  get isActive(): boolean {
    return this.watched.current?.transaction.isOpen === true;
  }

  /** @throws {LockConfigurationError} the database can't fence. An unreachable one is no reason, because it may come back. */
  async checkTable(): Promise<void> {
    await Promise.race([this.lookAtTable(), pause(this.waitTime, undefined, { ref: false })]);
  }

  private async lookAtTable(): Promise<void> {
    let database: SqlDatabase;
    try {
      database = await this.readDatabase();
    } catch (error) {
      if (error instanceof LockConfigurationError) throw error;
      return;
    }
    await this.client.query(this.watched.fallback, lookAtFences(lockTableIn(database))).catch(refuseTable);
  }

  async run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    const around = this.watched.current;
    if (around === undefined) return this.runInNew(request, work);
    around.transaction.noteKey(keysOf(request));
    const fenced = async (): Promise<T> => {
      await this.writeFences(around, request);
      return work();
    };
    return around.transaction.runCall(fenced, () => this.run(request, work));
  }

  /** The client has no time limit of its own for a query of the purge. */
  async close(): Promise<void> {
    await Promise.race([this.purge?.stop(), pause(MIN_FENCE_ANSWER_MS, undefined, { ref: false })]);
  }

  private purgeOf(sql: SqlDatabase): TablePurge {
    const query = async (statement: string): Promise<StatementResult['rows']> => {
      const answer = await runAt(undefined, () => this.client.query(this.watched.fallback, statement));
      return statement.startsWith('SELECT') ? rowsOf(answer) : [];
    };
    return new TablePurge(() => ({ sql, table: lockTableIn(sql), query }));
  }

  private routerOf(link: HostLink): Router {
    const { transaction } = link;
    return {
      query: (sql, inside, outside) => {
        // The clients send their own COMMIT and ROLLBACK this way, too, but never from inside a locked method.
        const isEnd = /^(?:commit|rollback);?$/i.test(sql) && transaction.frame?.joinsAllQueries !== true;
        if (currentFrame() === OWN_STATEMENT || isEnd) return inside(sql);
        link.isUsed = true;
        const refusal = this.refusalOf(link, sql);
        if (refusal !== undefined) return Promise.reject(refusal);
        return transaction.query(
          sql,
          () => inside(link.snapshot.admit(sql)).catch((error: unknown) => this.judge(link, error)),
          outside,
        );
      },
      admit: (sql) => {
        const refusal = this.refusalOf(link, sql);
        if (refusal !== undefined) throw refusal;
        return link.snapshot.admit(sql);
      },
      // Without a lock, a savepoint by hand is the client's own: it takes in all that the transaction sends meanwhile.
      nest: (inside, outside, isManual) =>
        isManual === true && !transaction.hasLocks
          ? inside()
          : transaction.inSavepoint(inside, outside, { isManual }),
    };
  }

  /** The error for a statement that would end a fenced transaction. */
  private refusalOf({ transaction, beforeCommit }: HostLink, sql: string): Error | undefined {
    if (!transaction.isOpen || beforeCommit === undefined || this.database === undefined) return undefined;
    const word = endingStatementOf(sql, this.database.family);
    if (word === undefined) return undefined;
    const refusal = endingRefused(word, transaction.firstKey);
    // The method wants its writes undone, even if it ignores the refusal.
    if (word === 'ROLLBACK') transaction.fail(refusal);
    return refusal;
  }

  /** After a deadlock, MariaDB and MySQL have rolled back, and would store each later write by itself. */
  private judge(link: HostLink, cause: unknown): never {
    const { transaction } = link;
    link.hasFailedQuery = true;
    if (this.database?.family === 'mysql' && failureOf(cause, this.database.failures) === 'deadlock') {
      transaction.fail(
        new LockLostError('a deadlock ended its transaction', { key: transaction.firstKey, cause }),
      );
    }
    throw cause;
  }

  private async runInNew<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    const startedAt = performance.now();
    const call = { isFencing: false, hasBegun: false, isLate: false };
    let timer: NodeJS.Timeout | undefined;
    const late = new Promise<never>((_resolve, reject) => {
      const giveUp = (): void => {
        call.isLate = true;
        reject(new Error(`it did not begin within ${this.waitTime} ms`));
      };
      timer = setTimeout(() => {
        // The database ends the wait of a fence about now. Its answer tells a blocked fence from a silent server.
        if (call.isFencing) timer = setTimeout(giveUp, MIN_FENCE_ANSWER_MS);
        else giveUp();
      }, this.waitTime);
    });
    const transaction = async (): Promise<T> => {
      const { readsTheOld } = await this.readDatabase();
      const options = readsTheOld ? this.client.readCommitted : {};
      const begun = new HostLink(this.watched, keysOf(request));
      return this.watched.begin(begun, options, async () => {
        call.isFencing = true;
        await this.writeFences(begun, request, startedAt);
        if (call.isLate) throw new Error('The call has given up waiting.');
        call.hasBegun = true;
        clearTimeout(timer);
        const result = await work();
        if (!begun.isUsed) this.warnOfNoUse(request);
        // After a loss the next holder may have read already, so nothing may be committed any more.
        request.signal.throwIfAborted();
        return result;
      });
    };
    try {
      return await Promise.race([transaction(), late]);
    } catch (error) {
      if (call.hasBegun || error instanceof LockError) throw error;
      throw new LockUnavailableError(`the transaction could not begin: ${textOf(error)}`, {
        key: keysOf(request),
        cause: error,
      });
    } finally {
      clearTimeout(timer);
    }
  }

  /** @param startedAt - when the call began to wait, by `performance.now()` */
  private async writeFences(
    link: HostLink,
    { fences, signal }: TransactionRequest,
    startedAt = performance.now(),
  ): Promise<void> {
    const send = (sql: string): Promise<unknown> => link.transaction.sendInTurn(() => link.send(sql));
    const database = await this.readDatabase(send);
    const session: ScriptSession = {
      run: (sql) => link.send(sql).then(resultsOf),
      runAside: (sql) => this.client.query(this.watched.fallback, sql).then(resultsOf),
    };
    const isReadCommitted = link.begunBy === 'lock' && this.client.name !== undefined;
    link.beforeCommit = () => play(database.beforeCommit, session);
    const waited = (): number => performance.now() - startedAt;
    const table = lockTableIn(database);
    const write: FenceTable['write'] = async (fence) => {
      const statements = database.fence(table, fence, fenceWaitOf(this.waitTime, waited()), isReadCommitted);
      const results = await link.transaction
        .sendInTurn(() => play(statements, session))
        .catch((cause: unknown) => {
          const call = { key: fence.name, waited: waited(), cause };
          throw blockedFence(failureOf(cause, database.failures), call) ?? cause;
        });
      return results[0]?.rows[0];
    };
    const old: TransactionFence[] = [];
    for (const fence of fences) {
      const stored = fenceOf(fence);
      await link.snapshot.compareFence(stored, {
        table,
        write,
        read: (sql) => send(sql).then(rowsOf),
      });
      const row = await write(stored);
      checkFence(fence, row);
      (this.purge ??= this.purgeOf(database)).wrote(fence.key);
      if (mayHaveLostRow(fence, row)) old.push(fence);
      link.abort = () => this.cancelQuery(link, database.cancelQuery(Number(row?.['session'])));
    }
    if (old.length > 0) await confirmFences(old);
    signal.throwIfAborted();
  }

  /** The rollback would wait for a running query, and the next holder for the fence. */
  private cancelQuery(link: HostLink, cancel: string): void {
    const { transaction } = link;
    const cancelIfBusy = async (): Promise<unknown> =>
      transaction.isBusy && this.client.query(this.watched.fallback, cancel);
    // The connection stays ours meanwhile, so that no query of its next user is cancelled.
    const cancelled = pause(LAST_QUERY_LIMIT_MS)
      .then(cancelIfBusy)
      .catch(() => undefined);
    if (transaction.isBusy)
      link.cancelling = Promise.race([cancelled, pause(this.waitTime, undefined, { ref: false })]);
  }

  private async readDatabase(
    send = (sql: string): Promise<unknown> => this.client.query(this.watched.fallback, sql),
  ): Promise<SqlDatabase> {
    if (this.database !== undefined) return this.database;
    const [row] = rowsOf(await send(ASK_VERSION));
    const database = databaseOfVersion(String(row?.['version']), 'clsTransactions()');
    if (database === MYSQL) await send('SAVEPOINT distributed_lock').catch(refusePrepared);
    return (this.database = database);
  }

  /** Warns once if a method did not use `txHost.tx`: queries on the client itself are outside the transaction. */
  private warnOfNoUse(request: TransactionRequest): void {
    if (this.hasWarned) return;
    this.hasWarned = true;
    this.logger.warn(
      `A method with transaction: true, on ${keysOf(request)}, did not use txHost.tx. Queries on the client itself are outside ` +
        'the transaction, and are not undone when the lock is lost.',
    );
  }
}

/** The rows are read on demand, because each client answers a statement without rows in its own way. */
function resultsOf(answer: unknown): readonly StatementResult[] {
  return [
    {
      command: '',
      get rows() {
        return rowsOf(answer);
      },
    },
  ];
}

function refusePrepared(cause: unknown): never {
  if (!hasCode(cause, NOT_PREPARABLE)) throw cause;
  throw new LockConfigurationError(
    "clsTransactions() needs savepoints, which MySQL can't run as prepared statements. Let the client send text. " +
      'With Prisma: new PrismaMariaDb(url, { useTextProtocol: true }).',
    { cause },
  );
}

function refuseTable(cause: unknown): never {
  throw new LockConfigurationError(
    `transaction: true needs the table distributed_lock, which is missing or can't be read (${textOf(cause)}). Create it: ` +
      'docs/operations.md says how, and docs/prisma-drizzle-knex-kysely.md has it for Prisma and Drizzle.',
    { cause },
  );
}

/** The message of the database. Prisma puts it on the last line, and Drizzle into the cause. */
function textOf(error: unknown): string {
  if (!(error instanceof Error)) return String(error);
  return error.cause instanceof Error ? textOf(error.cause) : (error.message.trim().split('\n').pop() ?? '');
}
