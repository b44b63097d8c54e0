/**
 * Starts an empty PGlite, which is PostgreSQL as WebAssembly, on a free loopback port. It runs in this process, and ends with it.
 *
 * All its connections share one session: see `../launcher/stand-ins.ts` for what follows from that.
 */
export async function startEmbeddedPostgres(): Promise<{ readonly url: string }> {
  const { PGlite } = await import('@electric-sql/pglite');
  const { PGLiteSocketServer } = await import('@electric-sql/pglite-socket');
  const db = await PGlite.create();
  const server = new PGLiteSocketServer({ db, host: '127.0.0.1', port: 0, maxConnections: 100 });
  await server.start();
  return { url: `postgres://postgres@${server.getServerConn()}/postgres` };
}
