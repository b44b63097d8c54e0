/** The two kinds of connection that the data layer gives Prisma for a transaction: one from the pool, and a stand-in for a savepoint. */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { handleRegistry } from '../../transactions/handle-registry.js';
import { queryableOf, type Pool } from './driver-statements.js';
import { Handle } from './handle.js';
import type { Connection, DriverTransaction, Options } from './private-members.js';

/** One transaction on a connection from the pool. */
export class PooledTransaction {
  /** Undefined until the BEGIN has succeeded. */
  handle: Handle | undefined;
  isCommitted = false;
  private connection!: Connection;
  private native!: DriverTransaction;
  /** Set once the connection goes back to the pool, or is closed. */
  private givingBack: Promise<void> | undefined;

  /** @param isOfLock - whether a locked call begins the transaction, and not the application */
  constructor(
    private readonly pool: Pool,
    private readonly isOfLock: boolean,
  ) {}

  async connect(): Promise<Connection> {
    const connection = (this.connection = await this.pool.acquireConnection());
    return {
      ...connection,
      beginTransaction: (options) => this.begin(options),
      release: () => (this.givingBack ??= connection.release()),
      destroy: (reason) => (this.givingBack ??= connection.destroy(reason)),
    };
  }

  /** Rolls back, and gives the connection back, before Prisma asks for that. */
  abort(): Promise<void> {
    return (this.givingBack ??= this.end(false).then(
      () => this.connection.release(),
      (error: unknown) => this.connection.destroy(error),
    ));
  }

  private async begin(options: Options | undefined): Promise<DriverTransaction> {
    const native = (this.native = await this.connection.beginTransaction(options));
    const client = this.isOfLock ? await native.acquireClient?.() : undefined;
    if (client !== undefined && !('release' in client)) await native.rollback().then(refuseSingleClient);
    const session = { pool: this.pool, isolation: options?.isolationLevel, savepoints: 0, isOpen: true };
    this.handle = Object.assign(new Handle(native, session), { isGated: false });
    return this.handle.asDriverTransaction({
      commit: () => this.end(true),
      rollback: () => this.givingBack ?? this.end(false),
    });
  }

  private async end(isCommit: boolean): Promise<void> {
    const handle = this.handle as Handle;
    const transaction = handleRegistry.get(handle)?.transaction;
    // The application's wrapper of `db.transaction()` may have swallowed the error of the callback, such as that of a lost lock.
    if (isCommit && transaction?.refusesWrites()) throw transaction.refusal();
    handle.session.isOpen = false;
    await (isCommit ? this.native.commit() : this.native.rollback());
    this.isCommitted = isCommit;
  }
}

/**
 * Returns a connection on which Prisma's transaction is the given savepoint. The library begins and ends that savepoint, so the BEGIN,
 * COMMIT and ROLLBACK of this connection do nothing.
 */
export function connectionOfSavepoint(savepoint: Handle): Connection {
  const nothing = (): Promise<void> => Promise.resolve();
  return {
    ...queryableOf(savepoint.sendThrough(savepoint.gate), () => true),
    beginTransaction: () =>
      Promise.resolve(savepoint.asDriverTransaction({ commit: nothing, rollback: nothing })),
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
