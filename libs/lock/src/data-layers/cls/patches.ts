import { isPromise } from 'node:util/types';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { sharedByCopies } from '../../contracts/shared-by-copies.js';
import type { SqlFamily } from '../../sql/statements.js';
import { ASK_VERSION } from '../../sql/databases.js';
import { hasCode } from '../../sql/failures.js';
import { IN_FAILED_TRANSACTION } from '../../sql/postgres/postgres.js';
import { currentFrame, runAt, type Frame } from '../../core/tree/frames.js';
import { levelAround, Transaction } from '../../transactions/transaction.js';
import type { Link } from '../../transactions/link.js';
import { addContext } from '../../core/tree/ways-out.js';
import { checkClient, knownClientOf, rowsOf, type Client } from '../clients/clients.js';
import { missingMembers, missingMembersText } from '../../contracts/private-members.js';
import { ASK_ISOLATION, keepsSnapshot, warnOfSnapshot } from '../../transactions/reports.js';
import { ROUTES } from '../clients/routed-clients.js';
import { Snapshot } from '../../transactions/snapshot.js';
import { TransactionSource } from '../../transactions/transaction-source.js';

/** What is used of a `TransactionHost` of `@nestjs-cls/transactional`. */
export interface TransactionHost {
  readonly tx: never;
  isTransactionActive: () => boolean;
  withTransaction: <T>(...request: [...unknown[], () => Promise<T>]) => Promise<T>;
  withoutTransaction(work: () => Promise<void>): Promise<void>;
  /** Private: what its adapter has returned. */
  readonly _options: {
    wrapWithTransaction: (
      options: TransactionOptions,
      work: () => Promise<unknown>,
      setTx: (tx: unknown) => void,
    ) => Promise<unknown>;
    getFallbackInstance(): never;
  };
}

type Begin = TransactionHost['_options']['wrapWithTransaction'];

type TransactionOptions = { readonly isolationLevel?: string } | undefined;

/**
 * Checks another member first: a class of the application may have a getter `isTransactionActive`, too, and reading
 * that may throw here.
 */
export function isTransactionHost(prototype: unknown): boolean {
  const host = prototype as Partial<TransactionHost> | undefined;
  return typeof host?.withoutTransaction === 'function' && typeof host.isTransactionActive === 'function';
}

const hosts = sharedByCopies('hosts', () => new WeakMap<TransactionHost, PatchedHost>());

export const HOST_PACKAGE = '@nestjs-cls/transactional';

/** The private members that {@link watchHost} needs, and this host lacks. */
export function missingOfHost(host: TransactionHost): readonly string[] {
  return missingMembers(host, ['_options.wrapWithTransaction', '_options.getFallbackInstance']);
}

/** @throws {LockConfigurationError} the host lacks a private member. */
export function patchHost(host: TransactionHost): PatchedHost {
  const missing = missingOfHost(host);
  if (missing.length > 0)
    throw new LockConfigurationError(
      missingMembersText(HOST_PACKAGE, missing, "transaction: true can't work."),
    );
  const watched = hosts.get(host) ?? new PatchedHost(host);
  hosts.set(host, watched);
  return watched;
}

/** Makes each transaction of a host one of the tree, so that locks inside it last until its end. */
export class PatchedHost extends TransactionSource {
  client: Client | undefined;
  /** Whether its client is known, and has all that the routing of its queries uses. */
  readonly canRoute: boolean;
  /** Set by `clsTransactions()`: returns the `tx` whose queries go through the tree, if it knows the client. */
  route: ((link: HostLink) => unknown) | undefined;
  /** The transaction that a locked call is beginning. */
  private wanted: HostLink | undefined;
  private database: { readonly family: SqlFamily; readonly isolation: unknown } | undefined;

  constructor(readonly host: TransactionHost) {
    super();
    const { _options: adapter } = host;
    this.client = knownClientOf(this.fallback);
    this.canRoute = this.client !== undefined && checkClient(this.fallback, this.client, this);
    const begin = adapter.wrapWithTransaction.bind(adapter);
    adapter.wrapWithTransaction = (options, work, setTx) => {
      if (this.route === undefined) return this.hear(begin, options, work, setTx);
      const link = this.wanted ?? new HostLink(this, undefined, options?.isolationLevel);
      this.wanted = undefined;
      const setRoutedTx = (tx: unknown): void => setTx(link.receive(tx));
      const inside = async (body: () => Promise<unknown>): Promise<unknown> => {
        const result = await body().finally(() => Promise.all([link.transaction.drain(), link.cancelling]));
        await (link.beforeCommit?.() ?? link.noteAbort());
        return result;
      };
      return link.transaction.within(
        (body: () => Promise<unknown>) => begin(options, () => inside(body), setRoutedTx),
        work,
      );
    };
    this.watchLateWork();
    this.watchNested();
    addContext(this);
  }

  leave<T>(work: () => T): T {
    return withoutTransactionOf(this.host, work);
  }

  /** The client itself, outside every transaction. */
  get fallback(): never {
    return this.host._options.getFallbackInstance();
  }

  /** The transaction whose `tx` the running code gets. */
  get current(): HostLink | undefined {
    const frame = levelAround(this);
    if (frame === undefined) return undefined;
    // The host forgets a transaction at its end, and later writes would be stored without the ones before.
    return frame.node.isUndone || this.host.isTransactionActive()
      ? (frame.transaction.link as HostLink)
      : undefined;
  }

  /** Begins the transaction of a locked call. */
  begin<T>(link: HostLink, options: object, work: () => Promise<T>): Promise<T> {
    this.wanted = link;
    try {
      return this.host.withTransaction('REQUIRES_NEW', options, work);
    } finally {
      this.wanted = undefined;
    }
  }

  /** The kind of database, if a transaction reads from a snapshot there. Asks the database until it has answered once. */
  async familyWithSnapshot(link: HostLink, isolation: string | undefined): Promise<SqlFamily | undefined> {
    const ask = async (sql: string): Promise<unknown> =>
      rowsOf(await link.transaction.sendFirst(() => link.send(sql)));
    try {
      if (this.database === undefined) {
        const family = /PostgreSQL|CockroachDB/.test(JSON.stringify(await ask(ASK_VERSION)))
          ? 'postgres'
          : 'mysql';
        this.database = { family, isolation: await ask(ASK_ISOLATION[family]) };
      }
    } catch {
      return undefined;
    }
    const { family } = this.database;
    return keepsSnapshot(isolation ?? this.database.isolation, family) ? family : undefined;
  }

  /** For adapters of any store. Some run the work again after a conflict, and some need it to be synchronous. */
  private hear(begin: Begin, ...[options, work, setTx]: Parameters<Begin>): Promise<unknown> {
    let tx: unknown;
    let attempt: HostLink | undefined;
    let guardedTx: unknown;
    const receive = (begun: unknown): void => {
      tx = begun;
      guardedTx = this.guardReads(begun, () => attempt);
      setTx(guardedTx ?? begun);
    };
    const run = (): Promise<unknown> => {
      void attempt?.transaction.end(false);
      attempt = new HostLink(this, undefined, options?.isolationLevel);
      attempt.receive(tx);
      attempt.showsReads = guardedTx !== undefined;
      const running = attempt.transaction.enter(work);
      return isPromise(running) ? attempt.transaction.complete(() => running) : running;
    };
    const end = async (outcome: Promise<unknown>): Promise<unknown> => {
      const [{ status }] = await Promise.allSettled([outcome]);
      await attempt?.transaction.end(status === 'fulfilled');
      return outcome;
    };
    try {
      const outcome = begin(options, run, receive);
      const ended = end(outcome);
      if (isPromise(outcome)) return ended;
      // The caller gets the error from the thenable itself, such as that of Knex.
      ended.catch(() => undefined);
      return outcome;
    } catch (error) {
      void attempt?.transaction.end(false);
      throw error;
    }
  }

  /** On MariaDB and MySQL, returns the `tx` whose queries pass the {@link Snapshot}, though they don't go through the tree. */
  private guardReads(tx: unknown, attempt: () => HostLink | undefined): unknown {
    const { client } = this;
    if (
      tx === undefined ||
      !this.canRoute ||
      client?.name === undefined ||
      client.isMysql?.(this.fallback) !== true
    )
      return undefined;
    const admit = (sql: string): string =>
      currentFrame() === OWN_STATEMENT ? sql : (attempt()?.snapshot.admit(sql) ?? sql);
    return ROUTES[client.name](tx as never, this.fallback, {
      query: async (sql, inside) => inside(admit(sql)),
      admit,
    });
  }

  private watchLateWork(): void {
    const { host } = this;
    const livingTx = forgetCommitted(
      host,
      () => this.fallback,
      (tx) => committed.has(tx),
    );
    const get = (): unknown => {
      const { current } = this;
      if (current !== undefined) current.noteUse();
      if (current?.transaction.level.isUndone === true && current.isRouted) return current.tx;
      return livingTx();
    };
    Object.defineProperty(host, 'tx', { configurable: true, get });
  }

  private watchNested(): void {
    const { host } = this;
    const native = host.withTransaction.bind<TransactionHost['withTransaction']>(host);
    host.withTransaction = <T>(...request: [...unknown[], () => Promise<T>]): Promise<T> => {
      const transaction = this.current?.transaction;
      const afresh = (): Promise<T> => native(...request);
      const propagation = typeof request[0] === 'string' ? request[0] : 'REQUIRED';
      if (transaction === undefined || (propagation !== 'REQUIRED' && propagation !== 'NESTED'))
        return afresh();
      if (transaction.isEnding) return transaction.decided().then(() => host.withTransaction<T>(...request));
      if (transaction.level.isUndone) return Promise.reject(transaction.refusal());
      // In a locked call, REQUIRED is a savepoint too: without the lock, it would be a transaction of its own.
      const isJoining = propagation === 'REQUIRED' && transaction.frame?.joinsAllQueries !== true;
      if (isJoining || this.route === undefined) return afresh();
      return transaction.inSavepoint(
        request.findLast((each) => typeof each === 'function') as () => Promise<T>,
        afresh,
      );
    };
  }
}

/** The `tx` of committed transactions. */
const committed = new WeakSet<object>();

/** One transaction of a host. */
export class HostLink implements Link {
  readonly transaction: Transaction;
  readonly snapshot: Snapshot;
  readonly source: PatchedHost;
  readonly begunBy: Link['begunBy'];
  /** What the application gets. */
  tx: unknown;
  /** What the adapter has begun. */
  plainTx: unknown;
  /** Whether its queries go through the tree. */
  isRouted = false;
  /** Whether its queries pass its {@link snapshot}. */
  showsReads = false;
  /** Whether the application has asked for its `tx`. */
  isUsed = false;
  beforeCommit: (() => Promise<unknown>) | undefined;
  abort: (() => void) | undefined;
  /** Whether one of its queries has failed. */
  hasFailedQuery = false;
  /** The rollback waits for it. */
  cancelling: Promise<unknown> | undefined;

  /** @param key - of the locked call that begins it. Undefined if the application does. */
  constructor(
    readonly watched: PatchedHost,
    key: string | undefined,
    private readonly isolation?: string,
  ) {
    this.source = watched;
    this.begunBy = key === undefined ? 'application' : 'lock';
    this.transaction = new Transaction(this, key);
    this.snapshot = new Snapshot(this.transaction, watched.client?.name !== 'Prisma');
  }

  receive(tx: unknown): unknown {
    this.plainTx = tx;
    const routed = this.watched.route?.(this);
    this.isRouted = routed !== undefined;
    this.showsReads = this.isRouted;
    this.tx = routed ?? tx;
    this.transaction.onEnd(() => {
      if (this.isRouted && this.transaction.isCommitted) committed.add(this.tx as object);
    });
    return this.tx;
  }

  /** The queries of an unknown client can't be seen, so each use of its `tx` counts as a write. */
  noteUse(): void {
    const { transaction } = this;
    this.isUsed = true;
    if (this.isRouted || !transaction.hasLocks) return;
    transaction.noteUnseenWrite();
  }

  /**
   * Tells `afterCommit` if PostgreSQL will answer the COMMIT with a rollback, because a query has failed. The clients don't show
   * that answer, so this asks the database.
   */
  async noteAbort(): Promise<void> {
    if (!this.hasFailedQuery || !this.transaction.root.ended.isAwaited) return;
    await this.send('SELECT 1').catch((error: unknown) => {
      if (hasCode(error, IN_FAILED_TRANSACTION)) this.transaction.abandon();
    });
  }

  async send(sql: string): Promise<unknown> {
    return runAt(OWN_STATEMENT, () => this.watched.client?.query(this.plainTx as never, sql));
  }

  async noteNewLock(label: string, key: string): Promise<void> {
    const { snapshot, showsReads } = this;
    const { isTaken } = snapshot;
    if (this.begunBy === 'lock' || !(this.isUsed || isTaken) || this.watched.client === undefined) return;
    const family = await this.watched.familyWithSnapshot(this, this.isolation);
    const isGuarded = family === 'mysql' && showsReads;
    if (family === undefined || (isGuarded && !isTaken)) return;
    warnOfSnapshot(this.source, label);
    if (isGuarded) await snapshot.noteLateLock(key);
  }
}

/**
 * A nested `@Transactional()` has a copy of the context, which keeps the transaction after its commit. This hides it, so that
 * later work begins afresh. Returns the host's new getter of `tx`.
 */
export function forgetCommitted(
  host: TransactionHost,
  fallback: () => unknown,
  isCommitted: (tx: object) => boolean,
): () => unknown {
  const prototype = Object.getPrototypeOf(host) as { readonly tx: object };
  const ownTx = (): object => Reflect.get(prototype, 'tx', host);
  const isActive = host.isTransactionActive.bind(host);
  const get = (): unknown => (isCommitted(ownTx()) ? fallback() : ownTx());
  host.isTransactionActive = () => isActive() && !isCommitted(ownTx());
  Object.defineProperty(host, 'tx', { configurable: true, get });
  return get;
}

export function withoutTransactionOf<T>(host: TransactionHost, work: () => T): T {
  if (!host.isTransactionActive()) return work();
  let result: T | undefined;
  // The host calls the function at once.
  void host.withoutTransaction(() => {
    result = work();
    return Promise.resolve();
  });
  return result as T;
}

/** The place of the library's own statements, which have their turn already. */
export const OWN_STATEMENT: Frame = { outer: undefined, node: { kind: 'step', isOver: true } };
