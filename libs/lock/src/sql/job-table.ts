import { unescape } from 'node:querystring';

/**
 * The records of jobs of `sqlLock()`, with one row per key. It is not the lease table, whose free rows every release purges.
 *
 * | column       | meaning                                                                          |
 * | ------------ | -------------------------------------------------------------------------------- |
 * | `id`         | the SHA-256 of the key                                                           |
 * | `record`     | its text, with {@link encodeRecord}                                              |
 * | `expires_at` | when the row may be deleted, in milliseconds since 1970 by the database's clock  |
 *
 * Each statement is a transaction of its own, and can run twice.
 */
export const JOB_TABLE = 'distributed_lock_job';

/** The statements for one job table. A subclass has what differs between databases. */
export abstract class JobTable {
  /** SQL for the database's clock. */
  protected abstract readonly now: string;

  /** The quoted name. */
  readonly path: string;

  /** @param schema - the connection's own when absent */
  constructor(
    protected readonly schema: string | undefined,
    quote: (name: string) => string,
  ) {
    this.path = (schema === undefined ? '' : `${quote(schema)}.`) + quote(JOB_TABLE);
  }

  /** Creates the table if it is missing. */
  abstract create(): string;

  /** Gives a user the rights that records need. */
  abstract grant(user: string): readonly string[];

  /** An INSERT that changes no row if the id is there. */
  protected abstract insertUnlessPresent(columnsAndValues: string): string;

  /** Returns a row if the table exists. Only for databases that log each statement that fails. */
  find?(): string;

  /** Adds the settings that a statement needs beside those of its connection. */
  guard(statement: string): string {
    return statement;
  }

  /** Returns one row for {@link recordOf}, also if there is no record. */
  read(id: string): string {
    return `SELECT (SELECT record FROM ${this.path} WHERE id = '${id}') AS record, ${this.now} AS clock`;
  }

  /** Returns rows for {@link recordOf}. */
  list(): string {
    return `SELECT record, ${this.now} AS clock FROM ${this.path} WHERE expires_at > ${this.now}`;
  }

  add(id: string, text: string, keepFor: number): string {
    return this.insertUnlessPresent(
      `(id, record, expires_at) VALUES ('${id}', '${encodeRecord(text)}', ${this.now} + ${keepFor})`,
    );
  }

  /** Changes the row only if it has the expected text. Deletes it if there is no new one. */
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

  /** @param ascii - the attributes of a column of ASCII that is compared byte by byte */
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
