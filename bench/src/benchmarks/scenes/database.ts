import type { ValueProvider } from '@nestjs/common';

export const STOCK_ROWS = 100_000;
/** The quantity of every stock. The ids begin at 0. */
export const QUANTITY = 7;

/** What the scenes ask of an ORM's client, or of one of its transactions. */
export interface Session {
  /** A raw query with a parameter. */
  readQuantity(id: number): Promise<number>;
  /** Writes the quantity that the row already has. */
  writeQuantity(id: number): Promise<unknown>;
  lockRow(id: number): Promise<unknown>;
  /** Loads the first stocks as entities. */
  findStocks(count: number): Promise<readonly unknown[]>;
  select<Row>(sql: string): Promise<readonly Row[]>;
  execute(sql: string): Promise<unknown>;
  transaction<T>(work: (session: Session) => Promise<T>): Promise<T>;
}

export interface Database {
  readonly session: Session;
  /** Provides the ORM's client, where the library looks for it. */
  readonly provider: ValueProvider;
}
