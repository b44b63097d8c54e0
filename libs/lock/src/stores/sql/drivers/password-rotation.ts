import { NO_PUBLIC_KEY } from '../../../sql/database-errors.js';
import type { StoreKind } from '../../store-url.js';
import type { DriverSource, SqlDriver } from './driver.js';

type Options = Readonly<Record<string, unknown>>;

/** The codes of a wrong password: of MySQL, PostgreSQL and PgBouncer. */
const DENIED: readonly unknown[] = ['ER_ACCESS_DENIED_ERROR', NO_PUBLIC_KEY, '28P01', '28000', '08P01'];

/**
 * Lets each connection read the password from the application's own options, of which the source may have a copy. The last password
 * stays if the application deletes it, or reuses the object for another account. If a changed one is denied, that of the copy is
 * tried, because the application may only have masked it for a log.
 */
export function followPassword(
  driverOf: (source: DriverSource) => SqlDriver,
  source: DriverSource,
  options: object,
  kind: StoreKind,
  ofUrl?: string,
): SqlDriver {
  const used = source.options as Options;
  // mysql2 would prefer a password that is added later to that of the URL.
  if (kind === 'mysql' && ofUrl !== undefined && !used['password']) return driverOf(source);
  // Calls no getter, whose token may not exist yet.
  let last: unknown = Object.getOwnPropertyDescriptor(used, 'password')?.value;
  let isRetry = false;
  const password = (): unknown => {
    if (isRetry) return used['password'];
    const now = (kind === 'mysql' ? { ...options } : options) as Options;
    const isSameAccount =
      used === options || ['user', 'host', 'port'].every((name) => now[name] === used[name]);
    return (last = (isSameAccount && now['password']) || last);
  };
  const driver = driverOf({ ...source, password });
  if (used === options) return driver;
  return {
    ...driver,
    open(timeout, onBreak) {
      let [mayRetry, isEnded] = [false, false];
      isRetry = false;
      let connection = driver.open(timeout, () => {
        if (!mayRetry) onBreak();
      });
      mayRetry = last !== used['password'];
      if (!mayRetry) return connection;
      const open = async (): Promise<void> => {
        try {
          await connection.opened;
          mayRetry = false;
        } catch (error) {
          if (isEnded || !DENIED.includes((error as Options | undefined)?.['code'])) throw error;
          connection.end();
          isRetry = true;
          connection = driver.open(timeout, onBreak);
          await connection.opened;
        }
      };
      return {
        opened: open(),
        run: (statement) => connection.run(statement),
        end() {
          isEnded = true;
          connection.end();
        },
      };
    },
  };
}
