import { AsyncLocalStorage } from 'node:async_hooks';
import { Injectable, Logger, type OnApplicationShutdown } from '@nestjs/common';
import type { BeginOptions, DataLayer } from 'nestjs-distributed-lock';
import { Pool, type QueryResult, type QueryResultRow } from 'pg';

/** The handle of a transaction. The pool has this shape, too. */
interface Tx {
  query<Row extends QueryResultRow>(sql: string, values?: unknown[]): Promise<QueryResult<Row>>;
}

@Injectable()
export class Database implements OnApplicationShutdown {
  private readonly current = new AsyncLocalStorage<Tx | undefined>();
  private readonly pool = new Pool({ connectionString: process.env['DATABASE_URL'] })
    // Without these two listeners, a connection that dies ends the process.
    .on('error', (error) => Logger.warn(error.message, 'Database')) // an idle one
    .on('connect', (client) => client.on('error', () => {})); // one in use: its queries reject

  /** For the library. */
  readonly layer: DataLayer<Tx> = {
    transaction: (work, options) => this.transaction(work, options),
    query: (sql, tx = this.pool) => tx.query(sql),
    enter: (tx, method) => this.current.run(tx, method),
    leave: (work) => this.current.run(undefined, work),
    route: (tx, gate) => ({
      query: (sql, values) =>
        gate.query(
          sql,
          (text) => tx.query(text, values),
          (readOnly = this.pool) => readOnly.query(sql, values),
        ),
    }),
  };

  /** For your services. In a locked method, it joins the transaction. */
  query<Row extends QueryResultRow>(sql: string, values?: unknown[]): Promise<QueryResult<Row>> {
    const tx: Tx = this.current.getStore() ?? this.pool;
    return tx.query<Row>(sql, values);
  }

  onApplicationShutdown(): Promise<void> {
    return this.pool.end();
  }

  private async transaction<T>(work: (tx: Tx) => Promise<T>, options: BeginOptions): Promise<T> {
    const client = await this.pool.connect();
    let isBroken = false;
    try {
      await client.query(options.isReadCommitted ? 'BEGIN ISOLATION LEVEL READ COMMITTED' : 'BEGIN');
      const result = await work(client);
      await client.query('COMMIT');
      return result;
    } catch (error) {
      await client.query('ROLLBACK').catch(() => (isBroken = true));
      throw error;
    } finally {
      client.release(isBroken); // true closes the connection
    }
  }
}
