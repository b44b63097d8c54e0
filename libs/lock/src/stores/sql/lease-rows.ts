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

/** Whether the owner has its row, was released by force, or has lost the row in another way. */
export type Renewal = 'renewed' | 'forced' | 'lost';

/** The rows of a lease table through one connection. Calls of the same operation that wait for it share one statement. */
export class LeaseRows {
  /** Resolves to the token, or to undefined if the lock was not free. */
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

  /** Finds the token of each owner that has its row. */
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
