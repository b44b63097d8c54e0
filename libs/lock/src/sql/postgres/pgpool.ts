/**
 * Adapts the library's statements to Pgpool-II, a proxy that spreads reads over standby servers.
 *
 * Pgpool sends the reads of a transaction to a standby until it has seen a write. If one message has several statements, Pgpool looks only
 * at the first, and sends the whole message only to the primary. So if BEGIN and the lock request were in one message, the locked method
 * would read old rows from a standby. Its savepoints would also fail there, because the standby has no open transaction.
 *
 * Behind Pgpool, BEGIN is therefore sent in a message of its own, and the next message begins with a write. The library assumes that Pgpool
 * is there until a test query has shown otherwise.
 */
import type { Script, Statements } from '../statement-script.js';

/**
 * A prefix that makes the proxy Pgpool-II send a read to the primary, as it does with every message that has several statements. Pgpool's
 * own SQL comment for that purpose is not used, because it has no effect with `allow_sql_comments`.
 */
export const ON_PRIMARY = 'SELECT 1;';

/**
 * A statement that does nothing, but that the proxy Pgpool-II mistakes for a write. Pgpool then keeps the rest of the transaction on the
 * primary. Calling the library's stored functions is not enough for that, because Pgpool treats them as reads if `write_function_list` is
 * set.
 */
const EMPTY_WRITE = 'SELECT FOR UPDATE';

/** Detects whether a data source connects through the proxy Pgpool-II, and adapts the library's statements if so. */
export class Pgpool {
  private state: 'unknown' | 'asked' | 'present' | 'absent' = 'unknown';

  get isAbsent(): boolean {
    return this.state === 'absent';
  }

  /**
   * Returns a script that detects Pgpool with `SHOW pool_version`, or undefined if that was asked already. Pgpool answers the statement
   * itself, and PostgreSQL rejects it. That error would abort a transaction, so none may be open.
   *
   * PostgreSQL logs the error as "unrecognized configuration parameter", which is harmless.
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
   * Sends BEGIN, and then the statements. If the proxy Pgpool-II may be in use, BEGIN is sent separately, which costs one more round trip.
   * Otherwise Pgpool could send the transaction's later reads to a standby.
   */
  begin(begin: string, statements: string, probe: Script | undefined): Statements {
    if (this.isAbsent) return `${begin};${statements}`;
    return async (session) => {
      await probe?.(session);
      await session.run(begin);
      return session.run(this.asWrite(statements));
    };
  }

  /** Prefixes statements with a dummy write, so that Pgpool-II sends them and the rest of their transaction to the primary. */
  asWrite(statements: string): string {
    return this.isAbsent ? statements : `${EMPTY_WRITE};${statements}`;
  }
}

/**
 * Kills the sessions that the SQL clause `FROM … WHERE …` finds, in a way that is safe behind the proxy Pgpool-II. Each session gets its
 * own `pg_terminate_backend` with a literal process id. After any other kind of kill, Pgpool assumes that the primary is shutting down, and
 * begins a failover.
 *
 * @param before - statements that run in the same transaction, just before the sessions are looked up. A lock that they free stays taken
 *   until after the lookup, so its next holder can't be killed by mistake.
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
