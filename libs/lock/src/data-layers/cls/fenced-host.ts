import { setTimeout as pause } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import type { DatabaseClient, RawQuery } from '../../contracts/database-client.js';
import { LockConfigurationError, LockError, LockUnavailableError } from '../../contracts/lock-error.js';
import { keysOf, type TransactionRequest } from '../../contracts/lock-transactions.js';
import { runAt } from '../../core/tree/frames.js';
import { ASK_VERSION, databaseOfVersion } from '../../sql/databases.js';
import { failureOf, hasCode } from '../../sql/failures.js';
import { blockedFence, type Fence, fenceWaitOf, lookAtFences, MIN_FENCE_ANSWER_MS } from '../../sql/fence.js';
import { lockTableIn } from '../../sql/lock-table.js';
import { MYSQL, NOT_PREPARABLE } from '../../sql/mysql/mysql.js';
import { rowsOf } from '../../sql/rows.js';
import { play, type ScriptSession, type StatementResult } from '../../sql/script.js';
import type { SqlDatabase } from '../../sql/sql-database.js';
import { TablePurge } from '../../sql/table-purge.js';
import { joinFenced, writeFences } from '../../transactions/fences.js';
import { LAST_QUERY_LIMIT_MS } from '../../transactions/transaction.js';
import { clientOf, isKnown } from '../clients/clients.js';
import { currentLinkOf, HostLink } from './host-link.js';
import type { HostRecord } from './host-record.js';
import { assertPatchable, patchHost } from './patches.js';
import { adapterOf, type TransactionHost } from './private-members.js';

/** One connection of `@nestjs-cls/transactional`, with transactions that a later holder of the lock can refuse. */
export class FencedHost {
  private readonly logger = new Logger('DistributedLock');
  private readonly client: DatabaseClient;
  /** Undefined until the version of the database is known. */
  private database: SqlDatabase | undefined;
  private readonly record: HostRecord;
  private hasWarned = false;
  /** Made with the first fence, when the database is known. */
  private purge: TablePurge | undefined;

  constructor(
    host: TransactionHost,
    private readonly waitTime: number,
    query: RawQuery | undefined,
  ) {
    assertPatchable(host);
    // Before the patches, so that a host with an unknown client is left alone.
    this.client = clientOf(host.tx, query);
    this.record = patchHost(host);
    this.record.client = this.client;
    this.record.isFenced = true;
  }

  get isActive(): boolean {
    return currentLinkOf(this.record)?.transaction.isOpen === true;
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
    await this.client.query(this.record.fallback, lookAtFences(lockTableIn(database))).catch(refuseTable);
  }

  async run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    const around = currentLinkOf(this.record);
    if (around === undefined) return this.runInNew(request, work);
    return joinFenced(around.transaction, request, {
      fence: () => this.fence(around, request),
      work,
      afresh: () => this.run(request, work),
    });
  }

  /** The client has no time limit of its own for a query of the purge. */
  async close(): Promise<void> {
    await Promise.race([this.purge?.stop(), pause(MIN_FENCE_ANSWER_MS, undefined, { ref: false })]);
  }

  private purgeOf(sql: SqlDatabase): TablePurge {
    const query = async (statement: string): Promise<StatementResult['rows']> => {
      const answer = await runAt(undefined, () => this.client.query(this.record.fallback, statement));
      return statement.startsWith('SELECT') ? rowsOf(answer) : [];
    };
    return new TablePurge(() => ({ sql, table: lockTableIn(sql), query }));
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
      const options = { ...this.waitOptions, ...(readsTheOld && this.client.readCommitted) };
      const begun = new HostLink(this.record, keysOf(request));
      return this.begin(begun, options, async () => {
        call.isFencing = true;
        await this.fence(begun, request, startedAt);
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

  /** Lets the client wait for a connection as long as `waitTime` promises, unless the adapter has a limit of the application. */
  private get waitOptions(): object {
    const { waitOption } = this.client;
    if (waitOption === undefined || adapterOf(this.record.host).defaultTxOptions?.[waitOption] !== undefined)
      return {};
    return { [waitOption]: this.waitTime };
  }

  /** Asks the host for a new transaction. Its patched adapter takes the link from the record, before the call returns. */
  private begin<T>(link: HostLink, options: object, work: () => Promise<T>): Promise<T> {
    this.record.wanted = link;
    try {
      return this.record.host.withTransaction('REQUIRES_NEW', options, work);
    } finally {
      this.record.wanted = undefined;
    }
  }

  /** @param startedAt - when the call began to wait, by `performance.now()` */
  private async fence(
    link: HostLink,
    request: TransactionRequest,
    startedAt = performance.now(),
  ): Promise<void> {
    const send = (sql: string): Promise<unknown> => link.transaction.sendInTurn(() => link.send(sql));
    const database = await this.readDatabase(send);
    const aside: ScriptSession = {
      run: (sql) => this.client.query(this.record.fallback, sql).then(resultsOf),
      runAside: (statements) => play(statements, aside),
    };
    const session: ScriptSession = { ...aside, run: (sql) => link.send(sql).then(resultsOf) };
    const isReadCommitted = link.begunBy === 'lock' && isKnown(this.client);
    link.lockedIn = database.family;
    link.checkBeforeCommit = () => play(database.beforeCommit, session);
    const waited = (): number => performance.now() - startedAt;
    const table = lockTableIn(database);
    const writeOne = async (fence: Fence): Promise<StatementResult['rows']> => {
      const statements = database.fence(table, fence, fenceWaitOf(this.waitTime, waited()), isReadCommitted);
      const results = await link.transaction
        .sendInTurn(() => play(statements, session))
        .catch((cause: unknown) => {
          const call = { key: fence.name, waited: waited(), cause };
          throw blockedFence(failureOf(cause, database.failures), call) ?? cause;
        });
      const rows = results[0]?.rows ?? [];
      link.abort = () => this.cancelQuery(link, database.cancelQuery(Number(rows[0]?.['session'])));
      return rows;
    };
    await writeFences(request, {
      write: async ([fence]) => (fence === undefined ? [] : writeOne(fence)),
      writesAllAtOnce: false,
      earlierReads: { snapshot: link.snapshot, table: { table, read: (sql) => send(sql).then(rowsOf) } },
      purge: { wrote: (key) => (this.purge ??= this.purgeOf(database)).wrote(key) },
    });
  }

  /** The rollback would wait for a running query, and the next holder for the fence. */
  private cancelQuery(link: HostLink, cancel: string): void {
    const { transaction } = link;
    const cancelIfBusy = async (): Promise<unknown> =>
      transaction.isBusy && this.client.query(this.record.fallback, cancel);
    // The connection stays ours meanwhile, so that no query of its next user is cancelled.
    const cancelled = pause(LAST_QUERY_LIMIT_MS)
      .then(cancelIfBusy)
      .catch(() => undefined);
    if (transaction.isBusy)
      link.cancelling = Promise.race([cancelled, pause(this.waitTime, undefined, { ref: false })]);
  }

  private async readDatabase(
    send = (sql: string): Promise<unknown> => this.client.query(this.record.fallback, sql),
  ): Promise<SqlDatabase> {
    if (this.database !== undefined) return this.database;
    const [row] = rowsOf(await send(ASK_VERSION));
    const database = databaseOfVersion(String(row?.['version']), 'clsTransactions()');
    if (database === MYSQL) await send('SAVEPOINT distributed_lock').catch(refusePrepared);
    this.record.family = database.family;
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
