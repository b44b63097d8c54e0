export async function retryDeadlocks<T>(call: () => Promise<T>): Promise<T> {
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await call();
    } catch (error) {
      if (!isDeadlock(error) || attempt === 3) throw error;
    }
  }
}

const DEADLOCKS = ['40P01', 'ER_LOCK_DEADLOCK', '1213', 'P2034']; // PostgreSQL, MySQL twice, Prisma

/** Drizzle has the driver's error in `cause`, Sequelize in `original`, and Prisma's raw queries in `meta`. */
function isDeadlock(error: unknown): boolean {
  if (typeof error !== 'object' || error === null) return false;
  const { code, originalCode, cause, original, meta, driverAdapterError } = error as Record<string, unknown>;
  if (DEADLOCKS.includes(String(originalCode ?? code))) return true;
  return [cause, original, meta, driverAdapterError].some(isDeadlock);
}
