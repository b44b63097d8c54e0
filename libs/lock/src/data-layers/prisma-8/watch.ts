/**
 * Patches every client of Prisma 8, even without `prismaTransactions()`, so that the library sees its statements and transactions. A patch
 * is never removed.
 *
 * | where               | what                           | why                                                            |
 * | ------------------- | ------------------------------ | -------------------------------------------------------------- |
 * | the client's driver | `query`, `queryAll`, `execute` | to reject unsafe statements, such as a write after a lost lock |
 * | the client's driver | `acquireConnection`            | the same for the statements of a connection or transaction     |
 * | the client          | `transaction`                  | to keep a lock that is taken inside until the commit           |
 *
 * Prisma's public hooks don't suffice. Middleware can't move a statement into a transaction. A stand-in for the pool could, but Prisma
 * wouldn't know of that transaction, so its cache would serve old rows to a locked method.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import type { ClientWatch } from '../../contracts/internal/database-client.js';
import { currentFrame } from '../../core/call-tree/frames.js';
import { ObservedTransaction } from '../../transactions/layers/observed-transaction.js';
import { missingMembers } from '../../utils/private-members.js';
import { processGlobal } from '../../utils/process-global.js';
import { isFirstPatch, wrapMethod, type Method } from '../../utils/wrap-method.js';
import { ClientTransactions } from '../shared/client-transaction-tracker.js';
import { Pool, queryableOf, type Send } from './driver-statements.js';
import { readLazyResultsOutside } from './lazy-results.js';
import { observe, observedConnection } from './observed-driver.js';
import {
  familyOf,
  rootOf,
  type Activity,
  type Client,
  type Connection,
  type Driver,
  type Options,
  type Queryable,
  type RuntimeTransaction,
  type Tx,
} from './private-members.js';

export const PRISMA_8_WATCH: ClientWatch = {
  integration: 'clients',
  watch: (value) => void watchPrisma8(value),
  isOpenTransaction: (tx) => Object.hasOwn(tx, 'toSql') && tx['invalidated'] === false,
};

/** What the data layer adds to a watched client. */
export interface Joining {
  /** Returns how to send a statement of the plain client in the transaction around the running code. Undefined if it doesn't join one. */
  joinedSend(): Send | undefined;
  /** Runs the application's `db.transaction(work, options)`. */
  runTransaction(
    native: Client['transaction'],
    work: (tx: Tx) => PromiseLike<unknown>,
    options?: Options,
  ): unknown;
}

/**
 * A call of `db.transaction()` that has no connection yet. Prisma doesn't tell its driver who needs a connection, so the async context
 * carries this object there.
 */
export interface Opening {
  /** Provides the connection. It is removed at its first use, because the transaction's callback has the same async context. */
  connect: (() => Promise<Connection>) | undefined;
  /** The activity around the transaction, if that is a savepoint: see `middleware.ts`. */
  readonly parent?: Activity | undefined;
  /** Set once the transaction has begun, if the client has a data layer. */
  transaction?: RuntimeTransaction;
}

const watched = processGlobal('prisma-8', () => new WeakMap<Client, WatchedClient>());

/** Patches a client of Prisma 8, or a copy of one. Returns undefined for any other value. */
export function watchPrisma8(value: unknown): WatchedClient | undefined {
  const root = rootOf(value);
  if (root === undefined) return undefined;
  const client = watched.getOrInsertComputed(root, () => new WatchedClient(root));
  if (isFirstPatch(value as object, 'transactions of Prisma 8'))
    wrapMethod(value as object, 'transaction', (begin, args) => client.runTransaction(begin, args));
  return client;
}

export class WatchedClient {
  pool!: Pool;
  /** Set by the data layer of `prismaTransactions()`. */
  joining: Joining | undefined;
  private transactions: ClientTransactions | undefined;
  private readonly openings = new AsyncLocalStorage<Opening>();

  constructor(readonly root: Client) {
    ClientTransactions.watch(root, (transactions) => void (this.transactions = transactions));
    readLazyResultsOutside();
    // If a new version of Prisma hides its driver, locks still last until the commit. Only the checks of statements are lost.
    if (missingMembers(root, ['runtime().driver']).length === 0) this.patchDriver(root.runtime().driver);
  }

  get opening(): Opening | undefined {
    const opening = this.openings.getStore();
    return opening?.connect && opening;
  }

  /** Runs `begin`, which begins a transaction of Prisma, with the connection that `opening` provides. */
  open<T>(opening: Opening, begin: () => T): T {
    return this.openings.run(opening, begin);
  }

  runTransaction(begin: Method, args: unknown[]): unknown {
    const { joining, transactions, root, pool } = this;
    const [work, options] = args as Parameters<Client['transaction']>;
    // If a transaction is opening, this call comes from the data layer, or from the `transaction` of a patched copy of the client.
    if (typeof work !== 'function' || this.opening !== undefined) return begin(...args);
    if (joining !== undefined) return joining.runTransaction(begin as Client['transaction'], work, options);
    let own: ObservedTransaction | undefined;
    const ofNoDriver = (): ObservedTransaction =>
      new ObservedTransaction({
        family: familyOf(root),
        isolation: options?.isolationLevel,
        ask: () => Promise.resolve([]),
      });
    return this.open(
      { connect: () => observedConnection(root, pool, (begun) => (own = begun)) },
      () => transactions?.run(begin, args, () => own ?? ofNoDriver()) ?? begin(...args),
    );
  }

  /** The driver is changed in place, because the runtime may have passed it on already. */
  private patchDriver(driver: Driver): void {
    const pool = (this.pool = new Pool(driver));
    const observed = observe(this.root, pool, () => undefined);
    const inLock = queryableOf(
      (request, run) => (this.joining?.joinedSend() ?? observed)(request, run),
      () => pool.hasNoCursor || this.joining?.joinedSend() !== undefined,
    );
    const current = (): Queryable => (currentFrame() === undefined ? pool : inLock);
    driver.query = (request) => current().query(request);
    driver.queryAll = (request) => current().queryAll?.(request);
    driver.execute = (request) => current().execute(request);
    driver.acquireConnection = () => {
      const { opening } = this;
      const connect = opening?.connect;
      if (opening !== undefined) opening.connect = undefined;
      return connect?.() ?? observedConnection(this.root, pool);
    };
  }
}
