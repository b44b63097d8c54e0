import type { ParameterGate } from '../../contracts/internal/database-client.js';
import { linkOf } from '../shared/injected-client-layer.js';
import { openSavepoint } from '../shared/savepoint-callback-adapter.js';
import type { Cursor } from './cursor.js';
import { queryableOf, queryOn, type Pool, type Send } from './driver-statements.js';
import type { Activity, DriverTransaction, RuntimeTransaction, Tx } from './private-members.js';

/** What a transaction and all its savepoints have in common. */
interface Session {
  readonly pool: Pool;
  readonly isolation: string | undefined;
  /** The number of savepoints so far. Prisma doesn't release a savepoint after its rollback, so each needs a name of its own. */
  savepoints: number;
  /** False once the COMMIT or ROLLBACK is on its way. */
  isOpen: boolean;
  readonly cursors: Set<Cursor>;
}

/**
 * A transaction or savepoint of the data layer. It stands between Prisma's runtime and Prisma's driver, and passes each statement through
 * the transaction's gate, which may delay or reject it.
 */
export class Handle {
  gate!: ParameterGate<Handle>;
  /**
   * False before and after the callback of a whole transaction. The application may have replaced `db.transaction()` by a wrapper that
   * sends statements then, such as one that sets a tenant. The gate doesn't exist yet, or has closed for the COMMIT.
   */
  isGated = true;
  /** The `tx` that Prisma has made for this transaction. */
  tx!: Tx;
  /** The runtime's transaction, which this handle is or belongs to. */
  ofRuntime!: RuntimeTransaction;
  /** How Prisma's middleware knows this transaction or savepoint: see `middleware.ts`. */
  activity: Activity | undefined;
  /** The last savepoint that Prisma has begun on this handle. Undefined if that didn't pass the gate. */
  newest: Handle | undefined;

  constructor(
    private readonly native: DriverTransaction,
    readonly session: Session,
  ) {}

  /** Sends a statement of the library, past the gate. */
  query(sql: string): Promise<unknown> {
    return this.whileOpen(() => queryOn(this.native, sql));
  }

  sendThrough(gate: ParameterGate<Handle>): Send {
    return (request, run) =>
      gate.query(
        request.sql,
        () => this.whileOpen(() => run(this.native, request)),
        (readOnly) => run(readOnly?.native ?? this.session.pool, request),
        () => request.params,
      );
  }

  /** Returns what Prisma's runtime gets in place of the driver's transaction. */
  asDriverTransaction(end: Pick<DriverTransaction, 'commit' | 'rollback'>): DriverTransaction {
    const { native } = this;
    const send: Send = (request, run) =>
      this.isGated ? this.sendThrough(this.gate)(request, run) : this.whileOpen(() => run(native, request));
    // An open cursor occupies the connection, so under a lock, a query in a loop over its rows would hang.
    const readsAtOnce = (): boolean =>
      this.session.pool.hasNoCursor || (this.isGated && linkOf(this).transaction.hasLateWorkRules());
    return {
      ...queryableOf(send, readsAtOnce, this.session.cursors),
      ...end,
      savepoint: (name) => {
        this.newest = undefined;
        return this.isGated ? this.openForRuntime() : this.whileOpen(() => native.savepoint(name));
      },
    };
  }

  /** Runs work in a savepoint. Call this only from the gate, which has reserved the connection for the savepoint's statements. */
  async inSavepoint<T>(work: (inner: Handle) => Promise<T>): Promise<T> {
    const name = `sp_${++this.session.savepoints}`;
    const control = <R>(verb: string, send: () => Promise<R>): Promise<R> => {
      const inside = (): Promise<R> => this.whileOpen(send);
      return linkOf(this).rootGate.query(`${verb} ${name}`, inside, inside);
    };
    const native = await control('SAVEPOINT', () => this.native.savepoint(name));
    try {
      const result = await work(
        Object.assign(new Handle(native, this.session), { ofRuntime: this.ofRuntime }),
      );
      await control('RELEASE SAVEPOINT', () => native.commit());
      return result;
    } catch (error) {
      // The error of a failed rollback can be dropped, because neither the gate nor Prisma's driver would commit the transaction then.
      await control('ROLLBACK TO SAVEPOINT', () => native.rollback()).catch(() => undefined);
      throw error;
    }
  }

  /** Begins the savepoint that the runtime requests for `tx.transaction()`, or for a write of several statements on a `tx`. */
  private async openForRuntime(): Promise<DriverTransaction> {
    const { ofRuntime } = this;
    const { activity } = ofRuntime.stack.top;
    const opened = await openSavepoint(this.gate, { tx: this, begin: (on, work) => on.inSavepoint(work) });
    if (opened === undefined) throw linkOf(this).transaction.refusal();
    const { tx: inner, gate, keep, undo } = opened;
    this.newest = Object.assign(inner, { gate, ofRuntime, activity });
    return inner.asDriverTransaction({
      commit: async () => void (await keep()),
      rollback: async () => void (await undo()),
    });
  }

  /** The driver would send a statement even after the COMMIT or ROLLBACK, when another request may have the connection. */
  private whileOpen<T>(send: () => Promise<T>): Promise<T> {
    const { isOpen, cursors } = this.session;
    if (!isOpen) return Promise.reject(linkOf(this).transaction.refusal());
    if (cursors.size === 0 || !this.isGated || !linkOf(this).transaction.hasLocks) return send();
    return Promise.all([...cursors].map((cursor) => cursor.readRest())).then(() => this.whileOpen(send));
  }
}
