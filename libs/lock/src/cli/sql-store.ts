import { LockUnavailableError } from '../contracts/lock-error.js';
import type { PostedNotice } from '../contracts/trouble-notices.js';
import { isTableError } from '../contracts/internal/table-errors.js';
import { parseNotices, lockStateFromNotices } from '../observe/watch/trouble-notices.js';
import { errorText } from '../sql/database-errors.js';
import { NoticeTable } from '../sql/notice-table.js';
import type { PurgedDatabase } from '../sql/table-purge.js';
import { failureIn } from '../stores/sql/drivers/driver.js';
import { SerialConnection } from '../stores/sql/serial-connection.js';
import { sqlLock } from '../stores/sql/sql-lock.js';
import type { StoreAddress } from './argument-parser.js';
import { lockTableAt } from './lock-table-access.js';
import { databaseAt, strategyOf, type Store } from './store-contract.js';

/** The smallest `timeout` that `sqlLock()` accepts, in milliseconds. A smaller `--timeout` is raised to this value. */
const MIN_TIMEOUT = 100;

/**
 * Gives the CLI access to the locks in a SQL database. It reads the leases of `sqlLock()`, and the notices of both `sqlLock()` and
 * `typeormLock()`. A notice is a row in which a process reports a lock that it has held or awaited for long.
 *
 * It is enough that the table of one of the two strategies exists. The CLI creates no table.
 */
export function sqlStore(address: StoreAddress, timeLimit: number): Store {
  const { hosts, schema } = address;
  const { url, options } = databaseAt(address);
  const timeout = Math.max(timeLimit, MIN_TIMEOUT);
  const leases = strategyOf(sqlLock({ url, options, schema, timeout, createTable: false }));
  const { sql, table, driver } = lockTableAt(address, 'The command');
  const connection = new SerialConnection(driver, timeout);
  /**
   * The outcome of the CLI's last query on the lock table of `typeormLock()`. The CLI uses it to guess whether the application uses that
   * strategy or `sqlLock()`.
   * - `no table`: the table is missing.
   * - `schema`: the database user may not read the table.
   * - `notices`: the table has rows in which a process reports a lock that it has held or awaited for long.
   * - `no notices`: the table was read, and has no such rows.
   */
  let lockTable: 'no table' | 'schema' | 'no notices' | 'notices' = 'no table';
  const query: PurgedDatabase['query'] = async (statement) => {
    try {
      const { rows } = await connection.do((run) => run(statement));
      lockTable = rows.length > 0 ? 'notices' : 'no notices';
      return rows;
    } catch (cause) {
      const failure = failureIn(driver, cause);
      // If the table is missing or forbidden, a read returns no rows instead of failing. A failed UPDATE always throws, so that a database
      // user with read-only rights learns that the command `release` has failed.
      if (statement.includes('UPDATE ') || (failure !== 'no table' && failure !== 'schema'))
        throw new LockUnavailableError(errorText(cause), { cause });
      lockTable = failure;
      return [];
    }
  };
  const notices = new NoticeTable(() => ({ sql, table, query }));
  /**
   * Whether the CLI may ignore that it can't read the table of `sqlLock()`. The application may use `typeormLock()` instead, which has
   * another table.
   * - If the table of `sqlLock()` is missing, the error is ignored as long as the other table could be read.
   * - If access is denied, the error is ignored only if the other table has locks to show. Otherwise the CLI would print an empty list,
   *   although the forbidden table may contain locks.
   */
  const isForgiven = (error: Error): boolean =>
    isTableError(error) &&
    (lockTable === 'notices' ||
      (lockTable === 'no notices' && failureIn(driver, error.cause) === 'no table'));
  /**
   * Awaits a query on the table of `sqlLock()`. Returns the fallback `none` if that table can't be read, and the application seems to use
   * `typeormLock()` instead.
   *
   * Query the table of `typeormLock()` before you call this, because that query shows which strategy the application seems to use.
   */
  const orElse = async <Result>(response: Promise<Result> | undefined, none: Result): Promise<Result> =>
    (await response?.catch((error: Error) => (isForgiven(error) ? none : Promise.reject(error)))) ?? none;
  const [inspect, list] = [leases.inspect.bind(leases), leases.list?.bind(leases)];
  const [forceRelease, close] = [leases.forceRelease.bind(leases), leases.close.bind(leases)];
  const { notices: ofLeases } = leases;
  const readLeaseNotices = (): Promise<readonly PostedNotice[]> => orElse(ofLeases?.read(), []);
  const both: Partial<Store['strategy']> = {
    notices: { read: async () => [...(await notices.read()), ...(await readLeaseNotices())] },
    list: (wanted) => orElse(list?.(wanted), []),
    async inspect(key) {
      const noticed = lockStateFromNotices(parseNotices(await notices.read()), key);
      if (noticed.waiters.length + noticed.holders.length > 0) return noticed;
      const stored = await orElse(inspect(key), noticed);
      // A lock's own row in the table of `sqlLock()` names at most one waiter. Processes also report their long waits in separate rows,
      // called notices. If the notices list waiters for this key, the CLI shows those waiters instead.
      const { waiters } = lockStateFromNotices(parseNotices(await readLeaseNotices()), key);
      return waiters.length > 0 ? { ...stored, waiters } : stored;
    },
    forceRelease: async (key, token) =>
      (await notices.release(key, token ?? 0)) || orElse(forceRelease(key, token), false),
    close: () => Promise.resolve(connection.close()).then(close),
  };
  return {
    // `leases`, the `sqlLock()` strategy, is changed in place instead of copied. The command `jobs` looks up the job records by this very
    // object, and would find none for a copy.
    strategy: Object.assign(leases, both),
    factory: 'sqlLock() and typeormLock()',
    name: 'The database',
    settings: `--schema (${schema ?? "the connection's own"}), and the address and name\nof the database (${hosts})`,
    get limitation() {
      const ofTypeorm =
        lockTable === 'schema'
          ? 'This user may not read the table distributed_lock, so the locks of typeormLock() are missing.'
          : 'A lock of typeormLock() shows once it is held or awaited for about five seconds.';
      return `${ofTypeorm} The waiters of sqlLock() show after about five seconds.`;
    },
  };
}
