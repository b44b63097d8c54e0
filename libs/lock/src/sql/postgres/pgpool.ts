/**
 * Pgpool-II sends the reads of a transaction to a standby until it has seen a write. Of several statements in one message, it looks
 * only at the first, and sends them all to the primary alone. So after a message that has both BEGIN and the lock, the method would
 * read old rows from a standby, and its savepoints would fail there for lack of a transaction.
 *
 * Behind Pgpool, BEGIN therefore has a message of its own, and the next message begins with a write. Until the server has responded to the
 * probe, the library assumes that Pgpool is there.
 */
import type { Script, Statements } from '../statement-script.js';

/**
 * Before a read, this makes Pgpool send the message to the primary. Pgpool's comment for that purpose has no effect with
 * `allow_sql_comments`.
 */
export const ON_PRIMARY = 'SELECT 1;';

/** Locks nothing, but is a write to Pgpool. A call of the lock's functions is none if the operator has set `write_function_list`. */
const EMPTY_WRITE = 'SELECT FOR UPDATE';

/** Whether the connections of one data source go through Pgpool. */
export class Pgpool {
  private state: 'unknown' | 'asked' | 'present' | 'absent' = 'unknown';

  get isAbsent(): boolean {
    return this.state === 'absent';
  }

  /**
   * Sends the probe once. Pgpool responds by itself, and PostgreSQL rejects the probe, so no transaction may be open.
   *
   * PostgreSQL logs that refusal as a harmless "unrecognized configuration parameter".
   */
  probe(isRefusal: (error: unknown) => boolean): Script | undefined {
    if (this.state !== 'unknown') return undefined;
    return async (session) => {
      if (this.state !== 'unknown') return [];
      this.state = 'asked';
      try {
        await session.run('SHOW pool_version');
        this.state = 'present';
      } catch (error) {
        this.state = isRefusal(error) ? 'absent' : 'unknown';
        if (this.state === 'unknown') throw error;
      }
      return [];
    };
  }

  /**
   * Begins a transaction with these statements.
   *
   * Unless Pgpool is known to be absent, the separate BEGIN costs one more round trip.
   */
  begin(begin: string, statements: string, probe: Script | undefined): Statements {
    if (this.isAbsent) return `${begin};${statements}`;
    return async (session) => {
      await probe?.(session);
      await session.run(begin);
      return session.run(this.asWrite(statements));
    };
  }

  /** Keeps these statements, and the rest of their open transaction, on the primary. */
  asWrite(statements: string): string {
    return this.isAbsent ? statements : `${EMPTY_WRITE};${statements}`;
  }
}

/**
 * Ends the sessions that a clause `FROM … WHERE …` finds, each by a statement with its number. Pgpool takes any other end of a
 * session for the shutdown of the primary, and begins a failover.
 *
 * @param before - statements that share the transaction of the search, so that it finds no session which their effect lets in
 */
export function endSessionsByNumber(clause: string, before = ''): Script {
  return async (session) => {
    const results = [...(await session.run(`${before}SELECT pid ${clause}`))];
    for (const row of results.pop()?.rows ?? []) {
      const pid = Number(row['pid']);
      results.push(
        ...(await session.run(
          `SELECT pg_terminate_backend(${pid}) AS ended, pid AS session ${clause} AND pid = ${pid}`,
        )),
      );
    }
    return results;
  };
}
