/** Runs the statements of `sql/lease-table.ts` for `sqlLock()`, and reads their results. */
import {
  leaseRowOf,
  forcedIdOf,
  type LeaseRow,
  type LeaseTable,
  type RowChange,
  type RowReservation,
  type RowTake,
} from '../../sql/lease-table.js';
import type { SerialConnection, Run } from './serial-connection.js';

/** The result of renewing a lease: it was renewed, it had been released by force, or it was lost in another way, such as expiry. */
export type Renewal = 'renewed' | 'forced' | 'lost';

/**
 * Runs the operations on the lease table through one connection. While the connection is busy, calls of the same operation, such as several
 * renewals, are collected into one statement.
 */
export class LeaseRows {
  /** Tries to take a lock. Resolves to its fencing token, or to undefined if the lock was not free. */
  readonly take: (take: RowTake) => Promise<number | undefined>;
  readonly renew: (change: RowChange) => Promise<Renewal>;
  readonly release: (change: RowChange) => Promise<void>;
  readonly reserve: (reservation: RowReservation) => Promise<void>;
  readonly read: (id: string) => Promise<LeaseRow | undefined>;

  constructor(
    connection: SerialConnection,
    private readonly table: LeaseTable,
  ) {
    this.take = connection.batched(async (takes, run) => {
      const { rows, insertId } = await run(table.take(takes));
      if (insertId === undefined) {
        const tokens = new Map(rows.map((row) => [row['id'], Number(row['token'])]));
        return ({ id }) => tokens.get(id);
      }
      return takes.length === 1 ? () => insertId || undefined : this.tokensOf(takes, run);
    });
    this.renew = connection.batched<RowChange, Renewal>(async (changes, run) => {
      const { count } = await run(table.renew(changes));
      if (count === changes.length) return () => 'renewed';
      const ids = changes.flatMap(({ id, owner }) => [id, forcedIdOf(owner)]);
      const rows = await this.rowsOf(ids, run);
      return ({ id, owner }) => {
        if (rows.get(id)?.owner === owner) return 'renewed';
        return rows.has(forcedIdOf(owner)) ? 'forced' : 'lost';
      };
    });
    this.release = connection.batched((changes, run) => run(table.release(changes)).then(() => nothing));
    this.reserve = connection.batched((reservations, run) =>
      run(table.reserve(reservations)).then(() => nothing),
    );
    this.read = connection.batched(async (ids, run) => {
      const rows = await this.rowsOf(ids, run);
      return (id) => rows.get(id);
    });
  }

  /**
   * Reads the rows back after one statement has tried to take several locks, because MySQL can't return a token for each. The returned
   * function gives a call's fencing token, or undefined if the call didn't get its lock.
   */
  private async tokensOf(
    changes: readonly RowChange[],
    run: Run,
  ): Promise<(change: RowChange) => number | undefined> {
    const ids = changes.map(({ id }) => id);
    const rows = await this.rowsOf(ids, run);
    return ({ id, owner }) => (rows.get(id)?.owner === owner ? rows.get(id)?.token : undefined);
  }

  private async rowsOf(ids: readonly string[], run: Run): Promise<ReadonlyMap<string, LeaseRow>> {
    const { rows } = await run(this.table.read(ids));
    return new Map(rows.map(leaseRowOf).map((row) => [row.id, row]));
  }
}

function nothing(): void {}
