import type { QueryGate, Statement } from '../../contracts/database-client.js';
import { LockLostError } from '../../contracts/lock-error.js';
import { ASK_VERSION } from '../../sql/databases.js';
import { hasCode } from '../../sql/failures.js';
import { DEADLOCK, ENDS_TRANSACTION } from '../../sql/mysql-family/mysql-family.js';
import { IN_FAILED_TRANSACTION } from '../../sql/postgres/postgres.js';
import { rowsOf } from '../../sql/rows.js';
import type { SqlFamily } from '../../sql/statements.js';
import { ASK_ISOLATION, keepsSnapshot, warnOfSnapshot } from '../../transactions/isolation.js';
import type { Level, SavepointMaker } from '../../transactions/level.js';
import type { Link } from '../../transactions/link.js';
import {
  HandleGate,
  newestHandleOf,
  runAsOwn,
  savepointOf,
  type Handle,
  type HandleLink,
} from '../../transactions/handle-gate.js';
import { QueueingGate } from '../../transactions/query-gate.js';
import { Snapshot } from '../../transactions/snapshot.js';
import { levelAround, Transaction } from '../../transactions/transaction.js';
import { isKnown } from '../clients/clients.js';
import type { HostRecord } from './host-record.js';

/** The link of one transaction of a host: one that a locked call has begun, or one of the application. */
export class HostLink implements HandleLink {
  readonly kind = 'host';
  readonly begunBy: Link['begunBy'];
  readonly transaction: Transaction;
  readonly snapshot: Snapshot;
  readonly gate: QueueingGate<Handle> = new QueueingGate(this);
  readonly rootGate: HandleGate = new HandleGate(this);
  lockedIn: SqlFamily | undefined;
  /** What the application gets as `txHost.tx`. */
  tx: unknown;
  /** Whether its queries pass all steps of the {@link gate}. */
  isRouted = false;
  /** Whether its queries pass its {@link snapshot} at least. */
  showsReads = false;
  /** Whether the application has asked for its `tx`. */
  isUsed = false;
  /** Set with its first fence. Fails if the server has ended the transaction, which the client's commit would not tell. */
  checkBeforeCommit: (() => Promise<unknown>) | undefined;
  abort: (() => void) | undefined;
  /** Settles when the cancelling of its running query is over. The rollback waits for that. */
  cancelling: Promise<unknown> | undefined;
  /** What the adapter has begun. */
  rootHandle!: Handle;
  private hasFailedQuery = false;
  /** The `tx` of each savepoint for which the adapter makes none. */
  private nestedTxs: WeakMap<Level, unknown> | undefined;

  /** @param key - of the locked call that begins it. Undefined if the application does. */
  constructor(
    readonly source: HostRecord,
    key: string | undefined,
    private readonly isolation?: string,
  ) {
    this.begunBy = key === undefined ? 'application' : 'lock';
    this.transaction = new Transaction(this, key);
    this.snapshot = new Snapshot(this.transaction, !isKnown(source.client) || source.client.sendsGivenText);
  }

  get family(): SqlFamily | undefined {
    const { source } = this;
    if (!this.isRouted) return undefined;
    return source.family ?? (source.routableClient?.isMysql(source.fallback) === true ? 'mysql' : 'postgres');
  }

  get sendsAfterEnd(): boolean {
    return this.source.routableClient?.sendsAfterEnd === true;
  }

  get needsOrder(): boolean {
    return this.source.routableClient?.needsOrder === true;
  }

  get hidesOutsideQueries(): boolean {
    return this.isRouted;
  }

  /** Takes the `tx` that the adapter has begun, and returns the one for the application. */
  receive(tx: unknown): unknown {
    const { source } = this;
    const routed = source.isFenced ? source.route(tx, this.rootGate) : undefined;
    this.rootHandle = tx as Handle;
    this.showsReads = this.isRouted = routed !== undefined;
    this.tx = routed ?? tx;
    if (this.isRouted) source.transactions.set(this.tx as Handle, this.transaction);
    return this.tx;
  }

  /** Gives the savepoint of the running code a `tx` of its own, if the client allows that. Prisma's adapter passes the outer one on. */
  noteNested(gate: QueryGate<Handle>): void {
    const { source, transaction } = this;
    if (source.routableClient?.routesCopy !== true) return;
    (this.nestedTxs ??= new WeakMap()).set(transaction.level, source.route(this.rootHandle, gate));
  }

  /** What the running code gets in place of {@link tx}. */
  get nestedTx(): unknown {
    let level: Level | undefined = this.nestedTxs && this.transaction.level.living;
    while (level !== undefined && this.nestedTxs?.has(level) !== true) level = level.parent;
    return level === undefined ? this.tx : this.nestedTxs?.get(level);
  }

  nextSavepoint(): SavepointMaker | undefined {
    const nest = this.isRouted ? this.source.routableClient?.nest : undefined;
    return nest && savepointOf(this, (_level, callback) => nest(newestHandleOf(this) as never, callback));
  }

  /** Knex would not roll back a savepoint whose release PostgreSQL refuses. */
  checkSavepoint(): Promise<unknown> | undefined {
    return this.hasFailedQuery && this.family === 'postgres' ? this.send('SELECT 1') : undefined;
  }

  readOnly<T>(read: (handle: Handle) => Promise<T>): Promise<T> {
    const { source } = this;
    // MySQL can't change the transaction that the client has begun. The second begin ends that empty one.
    const begin = this.family === 'mysql' ? 'START TRANSACTION READ ONLY' : 'SET TRANSACTION READ ONLY';
    return source.inPlainTransaction(async (tx) => {
      await source.client?.query(tx as never, begin);
      return read(tx);
    });
  }

  /** The queries of an unknown client can't be seen, so each use of its `tx` counts as a write. */
  noteUse(): void {
    this.isUsed = true;
    if (!this.isRouted && this.transaction.hasLocks) this.transaction.noteUnseenWrite();
  }

  watch<T>(_statement: Statement, send: () => Promise<T>): Promise<T> {
    return send().catch((cause: unknown) => {
      this.hasFailedQuery = true;
      const { transaction, source } = this;
      if (source.family === 'mysql' && ENDS_TRANSACTION.some((code) => hasCode(cause, code))) {
        const reason = hasCode(cause, DEADLOCK) ? 'a deadlock' : 'a failed query';
        transaction.fail(
          new LockLostError(`${reason} ended its transaction`, { key: transaction.firstKey, cause }),
        );
      }
      throw cause;
    });
  }

  /** Runs as the last step before the client's COMMIT. */
  beforeCommit(): Promise<unknown> {
    return this.checkBeforeCommit?.() ?? this.noteAbort();
  }

  async send(sql: string): Promise<unknown> {
    return runAsOwn(() => this.source.client?.query(newestHandleOf(this) as never, sql));
  }

  async noteNewLock(label: string, key: string): Promise<void> {
    const { snapshot, showsReads } = this;
    const { isTaken } = snapshot;
    if (this.begunBy === 'lock' || !(this.isUsed || isTaken) || this.source.client === undefined) return;
    const family = await this.familyWithSnapshot();
    const isGuarded = family === 'mysql' && showsReads;
    if (family === undefined || (isGuarded && !isTaken)) return;
    warnOfSnapshot(this.source, label, isGuarded && this.source.routableClient?.sendsGivenText === true);
    if (isGuarded) await snapshot.noteLateLock(key);
  }

  /**
   * Tells `afterCommit` if PostgreSQL will answer the COMMIT with a rollback, because a query has failed. The clients don't show
   * that answer, so this asks the database.
   */
  private async noteAbort(): Promise<void> {
    if (!this.hasFailedQuery || !this.transaction.root.ended.isAwaited) return;
    await this.send('SELECT 1').catch((error: unknown) => {
      if (hasCode(error, IN_FAILED_TRANSACTION)) this.transaction.abandon();
    });
  }

  /** The kind of database, if this transaction reads from a snapshot there. Asks the database until it has answered once. */
  private async familyWithSnapshot(): Promise<SqlFamily | undefined> {
    const { source } = this;
    const ask = async (sql: string): Promise<unknown> =>
      rowsOf(await this.transaction.sendFirst(() => this.send(sql)));
    try {
      if (source.database === undefined) {
        const family = /PostgreSQL|CockroachDB/.test(JSON.stringify(await ask(ASK_VERSION)))
          ? 'postgres'
          : 'mysql';
        source.database = { family, isolation: await ask(ASK_ISOLATION[family]) };
      }
    } catch {
      return undefined;
    }
    const { family, isolation } = source.database;
    return keepsSnapshot(this.isolation ?? isolation, family) ? family : undefined;
  }
}

export function isHostLink(link: Link | undefined): link is HostLink {
  return link?.kind === 'host';
}

/** The link of the transaction whose `tx` the running code gets. */
export function currentLinkOf(record: HostRecord): HostLink | undefined {
  const frame = levelAround(record);
  if (frame === undefined) return undefined;
  const { link } = frame.transaction;
  // The host forgets a transaction at its end. After a rollback, its code must still find it, so that later writes are refused.
  const isRefused = frame.transaction.refusesWrites(frame.node);
  return isHostLink(link) && (isRefused || record.host.isTransactionActive()) ? link : undefined;
}
