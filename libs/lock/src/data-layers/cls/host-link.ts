import type { Statement } from '../../contracts/database-client.js';
import { LockLostError } from '../../contracts/lock-error.js';
import { sharedByCopies } from '../../contracts/shared-by-copies.js';
import { currentFrame, runAt, type Frame } from '../../core/tree/frames.js';
import { ASK_VERSION } from '../../sql/databases.js';
import { hasCode } from '../../sql/failures.js';
import { DEADLOCK, ENDS_TRANSACTION } from '../../sql/mysql-family/mysql-family.js';
import { IN_FAILED_TRANSACTION } from '../../sql/postgres/postgres.js';
import { rowsOf } from '../../sql/rows.js';
import type { SqlFamily } from '../../sql/statements.js';
import { ASK_ISOLATION, keepsSnapshot, warnOfSnapshot } from '../../transactions/isolation.js';
import type { Link } from '../../transactions/link.js';
import { QueueingGate, type GatedLink } from '../../transactions/query-gate.js';
import { Snapshot } from '../../transactions/snapshot.js';
import { levelAround, Transaction } from '../../transactions/transaction.js';
import { isKnown } from '../clients/clients.js';
import type { HostRecord } from './host-record.js';

/** The place of the library's own statements, which have their turn already. */
const OWN_STATEMENT = sharedByCopies<Frame>('own-statement', () => ({
  outer: undefined,
  node: { kind: 'step', isOver: true },
}));

export function isOwnStatement(): boolean {
  return currentFrame() === OWN_STATEMENT;
}

/** The link of one transaction of a host: one that a locked call has begun, or one of the application. */
export class HostLink implements GatedLink {
  readonly kind = 'host';
  readonly begunBy: Link['begunBy'];
  readonly transaction: Transaction;
  readonly snapshot: Snapshot;
  readonly gate: QueueingGate = new QueueingGate(this);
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
  private plainTx: unknown;
  private hasFailedQuery = false;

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

  /** Takes the `tx` that the adapter has begun, and returns the one for the application. */
  receive(tx: unknown): unknown {
    const { source } = this;
    const routed = source.isFenced ? source.route(tx, this.gate) : undefined;
    this.plainTx = tx;
    this.showsReads = this.isRouted = routed !== undefined;
    this.tx = routed ?? tx;
    this.transaction.onEnd(() => {
      if (this.isRouted && this.transaction.isCommitted) source.committed.add(this.tx as object);
    });
    return this.tx;
  }

  /** The clients send their own COMMIT and ROLLBACK as queries, but never from inside a transactional call. */
  isOwn(statement: Statement): boolean {
    const isEnd = typeof statement === 'string' && /^(?:commit|rollback);?$/i.test(statement);
    return isOwnStatement() || (isEnd && this.transaction.frame?.joinsAllQueries !== true);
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
    return runAt(OWN_STATEMENT, () => this.source.client?.query(this.plainTx as never, sql));
  }

  async noteNewLock(label: string, key: string): Promise<void> {
    const { snapshot, showsReads } = this;
    const { isTaken } = snapshot;
    if (this.begunBy === 'lock' || !(this.isUsed || isTaken) || this.source.client === undefined) return;
    const family = await this.familyWithSnapshot();
    const isGuarded = family === 'mysql' && showsReads;
    if (family === undefined || (isGuarded && !isTaken)) return;
    warnOfSnapshot(this.source, label);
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
  return isHostLink(link) && (frame.node.isUndone || record.host.isTransactionActive()) ? link : undefined;
}
