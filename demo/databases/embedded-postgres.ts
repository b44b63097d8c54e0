/**
 * The shop's database where no PostgreSQL is installed: PGlite, which is PostgreSQL as WebAssembly.
 *
 * All its connections share one session. So a transaction would make the buyers take turns even without a lock, and advisory
 * locks exclude nothing. On it, the shop sells without transactions, and refuses `typeormLock()`. `sqlLock()` needs neither.
 */
import type { ThrowawayPostgres } from './throwaway-postgres.js';

/** Starts an empty PGlite in this process, on a free loopback port. */
export async function startEmbeddedPostgres(): Promise<ThrowawayPostgres> {
  const { PGlite } = await import('@electric-sql/pglite');
  const { PGLiteSocketServer } = await import('@electric-sql/pglite-socket');
  const db = await PGlite.create();
  const server = new PGLiteSocketServer({ db, host: '127.0.0.1', port: 0, maxConnections: 100 });
  await server.start();
  return {
    url: `postgres://postgres@${server.getServerConn()}/postgres`,
    pid: process.pid,
    async stop(): Promise<void> {
      await server.stop();
      await db.close();
    },
  };
}
