import { unescape } from 'node:querystring';

/**
 * The table in which `sqlLock()` stores the record of each scheduled job's runs, with one row per key. The records are not kept in the
 * table of the locks themselves, because every version of the library deletes that table's free rows.
 *
 * | column       | meaning                                                                          |
 * | ------------ | -------------------------------------------------------------------------------- |
 * | `id`         | the SHA-256 of the key                                                           |
 * | `record`     | the record's text, encoded by {@link encodeRecord}                               |
 * | `expires_at` | when the row may be deleted, in milliseconds since 1970 by the database's clock  |
 *
 * Each statement is a transaction of its own, and is safe to send twice.
 */
export const JOB_TABLE = 'distributed_lock_job';

/** Builds the SQL for the table in which `sqlLock()` records the runs of scheduled jobs. Each database has a subclass. */
export abstract class JobTable {
  /** SQL for the database's clock. */
  protected abstract readonly now: string;

  /** The table's quoted name, with its schema if one was given. */
  readonly path: string;

  /**
   * Sets up the statements for the job table in one schema.
   *
   * @param schema - the table's schema. The default is the connection's current schema.
   */
  constructor(
    protected readonly schema: string | undefined,
    quote: (name: string) => string,
  ) {
    this.path = (schema === undefined ? '' : `${quote(schema)}.`) + quote(JOB_TABLE);
  }

  /** Creates the table if it is missing. */
  abstract create(): string;

  /** The statements that grant a database user the privileges to read and write the table. */
  abstract grant(user: string): readonly string[];

  /** An INSERT that changes nothing if a row with that id exists. */
  protected abstract insertUnlessPresent(columnsAndValues: string): string;

  /**
   * A query that returns a row if the table exists. Only PostgreSQL has it, because that server would log an error for each statement on a
   * missing table.
   */
  find?(): string;

  /** Prefixes a statement with the settings that it needs on this database, such as a lock timeout. */
  guard(statement: string): string {
    return statement;
  }

  /** A query for the record of one job, which {@link recordOf} parses. It returns a row even if there is no record. */
  read(id: string): string {
    return `SELECT (SELECT record FROM ${this.path} WHERE id = '${id}') AS record, ${this.now} AS clock`;
  }

  /** A query for all job records that have not expired. {@link recordOf} parses its rows. */
  list(): string {
    return `SELECT record, ${this.now} AS clock FROM ${this.path} WHERE expires_at > ${this.now}`;
  }

  add(id: string, text: string, keepFor: number): string {
    return this.insertUnlessPresent(
      `(id, record, expires_at) VALUES ('${id}', '${encodeRecord(text)}', ${this.now} + ${keepFor})`,
    );
  }

  /**
   * A compare-and-swap: updates a job's record only if it still equals `expected`. If `text` is undefined, the record is deleted instead.
   */
  replace(id: string, expected: string, text: string | undefined, keepFor: number): string {
    const action =
      text === undefined
        ? `DELETE FROM ${this.path}`
        : `UPDATE ${this.path} SET record = '${encodeRecord(text)}', expires_at = ${this.now} + ${keepFor}`;
    return `${action} WHERE id = '${id}' AND record = '${encodeRecord(expected)}'`;
  }

  purge(): string {
    return `DELETE FROM ${this.path} WHERE expires_at <= ${this.now}`;
  }

  /**
   * The column definitions for CREATE TABLE.
   *
   * @param ascii - the SQL attributes that make a column of ASCII text compare byte by byte
   */
  protected definition(ascii: string, longText: string): string {
    return `(
  id varchar(64) ${ascii} NOT NULL PRIMARY KEY,
  record ${longText} ${ascii} NOT NULL,
  expires_at bigint NOT NULL
)`;
  }
}

export function recordOf({ record, clock }: Readonly<Record<string, unknown>> = {}): {
  readonly text: string | undefined;
  readonly now: number;
} {
  return { text: typeof record === 'string' ? unescape(record) : undefined, now: Number(clock) };
}

/**
 * Percent-encodes everything but printable ASCII, and also `%`, `'` and `\`. So no character set or mode of the server changes the text.
 */
export function encodeRecord(text: string): string {
  return text.replace(/(?:[^ -~]|[%'\\])+/g, (part) =>
    Buffer.from(part).toString('hex').toUpperCase().replace(/../g, '%$&'),
  );
}
