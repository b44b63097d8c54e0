import { fork } from 'node:child_process';
import { once } from 'node:events';
import { chmodSync, mkdtempSync, readdirSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { Pool } from 'pg';
import { eventually } from '../eventually';
import { startPostgres } from './postgres-server';
import { childrenOf, isAlive } from './process-tree';
import { requireServer } from './server-package';

it.each([
  ['SIGKILL', ['paused']],
  ['SIGINT', []],
] as const)('throwaway servers end with their data when their owner gets %s (%j)', async (signal, args) => {
  requireServer('redis');
  requireServer('postgresql');
  const folder = mkdtempSync(join(tmpdir(), 'orphans-'));
  chmodSync(folder, 0o755);
  const owner = fork(join(__dirname, 'orphaning-process.ts'), [...args], {
    execArgv: ['--import', 'tsx'],
    env: { ...process.env, TMPDIR: folder },
  });
  const [servers] = (await once(owner, 'message')) as [number[]];
  const pids = [...servers, ...servers.flatMap(childrenOf)];
  expect(pids.length).toBeGreaterThan(servers.length);
  expect(serverFoldersIn(folder)).toHaveLength(servers.length);

  owner.kill(signal);
  await eventually('all processes end', () => !pids.some(isAlive));
  await eventually('their data is removed', () => serverFoldersIn(folder).length === 0);
  rmSync(folder, { recursive: true });
});

it('a throwaway PostgreSQL sends no error to a pool that has just ended', async () => {
  const server = await startPostgres();
  const pool = new Pool({ connectionString: server.url });
  const onError = jest.fn();
  pool.on('error', onError);
  const closed = new Promise((resolve) => pool.once('remove', resolve));
  const client = await pool.connect();
  // As on a busy machine, the session gets the signal before it reads the goodbye.
  client.connection.query('DO $$ BEGIN PERFORM pg_sleep(60); END $$');
  client.release();

  await pool.end();
  await Promise.all([server.stop(), closed]);
  expect(onError).not.toHaveBeenCalled();
});

/** tsx keeps its cache in the same place. */
function serverFoldersIn(folder: string): string[] {
  return readdirSync(folder).filter((name) => name.startsWith('nestjs-distributed-lock-'));
}
