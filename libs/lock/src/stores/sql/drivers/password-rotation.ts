import { NO_PUBLIC_KEY } from '../../../sql/database-errors.js';
import type { StoreKind } from '../../store-url.js';
import type { DriverSource, SqlDriver } from './driver.js';

type Options = Readonly<Record<string, unknown>>;

/** The error codes with which MySQL, PostgreSQL and PgBouncer reject a wrong password. */
const DENIED: readonly unknown[] = ['ER_ACCESS_DENIED_ERROR', NO_PUBLIC_KEY, '28P01', '28000', '08P01'];

/**
 * Creates a driver that supports password rotation. Each new connection reads the password again from the application's own `options`
 * object, because `source` may have only a copy from the startup.
 *
 * Not every change of that object is a rotation:
 * - If the application deletes the password, or reuses the object for another account, the last password stays in use.
 * - If the database rejects the new password, the one in `source` is tried. The application may only have masked its password for a log.
 */
export function followPassword(
  driverOf: (source: DriverSource) => SqlDriver,
  source: DriverSource,
  options: object,
  kind: StoreKind,
  ofUrl?: string,
): SqlDriver {
  const used = source.options as Options;
  // A password from a MySQL URL is never rotated. mysql2 prefers the options to the URL, so reading the options again could replace the
  // URL's password with one that the application has added later.
  if (kind === 'mysql' && ofUrl !== undefined && !used['password']) return driverOf(source);
  // Reads the first password without calling a getter. A getter may return an access token that doesn't exist yet at startup.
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
