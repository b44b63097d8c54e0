/** The two kinds of connection that the data layer gives Prisma for a transaction: one from the pool, and a stand-in for a savepoint. */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { handleRegistry } from '../../transactions/handle-registry.js';
import type { Transaction } from '../../transactions/state/transaction.js';
import type { Cursor } from './cursor.js';
import { queryableOf, type Pool } from './driver-statements.js';
import { Handle } from './handle.js';
import type { Opening } from './opening.js';
import type { Connection, DriverTransaction, Options, RuntimeTransaction } from './private-members.js';

/** One transaction on a connection from the pool. */
export class PooledTransaction implements Opening {
  ofRuntime?: RuntimeTransaction;
  hasConnection = false;
  /** Set once the BEGIN has succeeded. */
  handle!: Handle;
  isCommitted = false;
  /** The library's work in the transaction. Prisma's COMMIT or ROLLBACK waits for it. */
  work: Promise<unknown> | undefined;
  private readonly outcome = Promise.withResolvers<void>();
  /** Settles when Prisma is done with the connection. Rejects unless the transaction was committed. */
  readonly ended = this.outcome.promise;
  private connection!: Connection;
  private native!: DriverTransaction;
  private failure: unknown;
  /** Set once the connection goes back to the pool, or is closed. */
  private givingBack: Promise<void> | undefined;

  /** @param isOfLock - whether a locked call begins the transaction, and not the application */
  constructor(
    private readonly pool: Pool,
    private readonly isOfLock: boolean,
  ) {
    this.ended.catch(() => undefined);
  }

  get transaction(): Transaction | undefined {
    return this.handle && handleRegistry.get(this.handle)?.transaction;
  }

  /** Whether the library decides how the transaction ends. If not, it ends as it would without the library. */
  get hasRules(): boolean {
    const { transaction } = this;
    return transaction !== undefined && (transaction.isUnderLock || transaction.failure !== undefined);
  }

  async connect(): Promise<Connection> {
    const connection = (this.connection = await this.pool.acquireConnection());
    return {
      ...connection,
      beginTransaction: (options) => this.begin(options),
      release: () => this.giveBack(() => connection.release()),
      destroy: (reason) => {
        // At its `timeout`, Prisma closes the connection while the callback still runs. A lock must be kept until that has ended.
        if (this.transaction?.hasLocks) this.transaction.fail(reason as Error);
        this.failure ??= reason;
        return this.giveBack(() => connection.destroy(reason));
      },
    };
  }

  /** Rolls back, and gives the connection back, before Prisma asks for that. */
  abort(): Promise<void> {
    const { connection } = this;
    return this.giveBack(() =>
      this.end(false).then(
        () => connection.release(),
        (error: unknown) => connection.destroy(error),
      ),
    );
  }

  private giveBack(send: () => Promise<void>): Promise<void> {
    const { resolve, reject } = this.outcome;
    return (this.givingBack ??= send().finally(() =>
      this.isCommitted ? resolve() : reject(this.failure ?? new Error('The transaction was rolled back.')),
    ));
  }

  private async begin(options: Options | undefined): Promise<DriverTransaction> {
    const native = (this.native = await this.connection.beginTransaction(options));
    const client = this.isOfLock ? await native.acquireClient?.() : undefined;
    if (client !== undefined && !('release' in client)) await native.rollback().then(refuseSingleClient);
    const session = {
      pool: this.pool,
      isolation: options?.isolationLevel,
      savepoints: 0,
      isOpen: true,
      cursors: new Set<Cursor>(),
    };
    this.handle = Object.assign(new Handle(native, session), { isGated: false });
    return this.handle.asDriverTransaction({
      commit: async () => {
        // The application's wrapper of `db.transaction()` may have swallowed an error of the work, such as that of a lost lock.
        await this.work?.catch((error: unknown) => (this.hasRules ? Promise.reject(error) : undefined));
        await this.end(true);
      },
      rollback: async () => {
        // Without a lock, this ends the work at once, as a wrapper's deadline expects.
        if (!this.hasRules) this.transaction?.abandon();
        await Promise.allSettled([this.work]);
        // No COMMIT was sent, so the outcome is certain. The error may be a wrapper's, which the library hasn't seen.
        if (session.isOpen) this.transaction?.abandon();
        await (this.givingBack ?? this.end(false));
      },
    });
  }

  private async end(isCommit: boolean): Promise<void> {
    if (isCommit && this.givingBack !== undefined) await this.ended;
    this.handle.session.isOpen = false;
    try {
      await (isCommit ? this.native.commit() : this.native.rollback());
      this.isCommitted = isCommit;
    } catch (error) {
      this.failure ??= error;
      throw error;
    }
  }
}

/**
 * Returns a connection on which Prisma's transaction is the given savepoint. The library begins and ends that savepoint, so the BEGIN,
 * COMMIT and ROLLBACK of this connection send nothing.
 */
export function connectionOfSavepoint(savepoint: Handle, onRollback: () => void): Connection {
  const nothing = (): Promise<void> => Promise.resolve();
  const rollback = (): Promise<void> => Promise.try(onRollback);
  return {
    ...queryableOf(savepoint.sendThrough(savepoint.gate), () => true),
    beginTransaction: () => Promise.resolve(savepoint.asDriverTransaction({ commit: nothing, rollback })),
    release: nothing,
    destroy: nothing,
  };
}

function refuseSingleClient(): never {
  throw new LockConfigurationError(
    'prismaTransactions() needs a pool, but this client has a single pg.Client. The queries of other requests would run in the ' +
      'transaction of a locked call, and be rolled back with it. Create the client with postgres({ url }), or with a pg.Pool.',
  );
}
