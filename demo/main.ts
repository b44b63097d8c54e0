import { writeSync } from 'node:fs';
import { Listr, type ListrTask } from 'listr2';
import { LOCK_CHOICES } from './launcher/launch-settings.js';
import { installCommand } from '../test/support/servers/server-package.js';
import { stopServersOf } from '../test/support/servers/throwaway-server.js';
import { batchPlay, shownServers, webPlay } from './plays.js';
import { startLoadBalancer } from './scenes/load-balancer.js';
import { SceneStores } from './scenes/scene-stores.js';

const PLAYS = [webPlay, batchPlay];

async function main(): Promise<void> {
  process.once('SIGINT', () => void leave(130));
  process.once('SIGTERM', () => void leave(143));
  const start = performance.now();
  const stores = new SceneStores();
  // The dashboard keeps this address while the servers behind it change.
  const balancer = await startLoadBalancer(shownServers);
  print(`Watch the buyers queue up: ${balancer.url}/locks\n`);
  try {
    await tasks(stores).run();
  } finally {
    await balancer.stop();
    await stores.stop();
    // A failed scene may have left servers running.
    await stopServersOf(globalThis);
  }
  const wrong = PLAYS.reduce((sum, play) => sum + play.wrong, 0);
  const seconds = Math.round((performance.now() - start) / 1_000);
  for (const play of PLAYS) print(`\n${play.title}\n${play.table()}`);
  printLeftOut(stores);
  print(`\n${wrong === 0 ? 'All results are as expected' : `WRONG results: ${wrong}`}, in ${seconds} s.`);
  process.exitCode = wrong === 0 ? 0 : 1;
}

function tasks(stores: SceneStores): Listr<unknown, 'default', 'simple'> {
  const servers: ListrTask[] = [
    {
      title: 'Start PostgreSQL',
      task: async (_, task) => {
        await stores.startPostgres((line) => (task.output = line));
        if (stores.isEmbedded) task.skip('PostgreSQL is not installed: using the embedded PGlite');
      },
      rendererOptions: { persistentOutput: true },
    },
    {
      title: 'Start Redis',
      task: async (_, task) => {
        await stores.startRedis((line) => (task.output = line));
        if (stores.missingFor('redis') !== undefined) task.skip('Redis is not installed');
      },
      rendererOptions: { persistentOutput: true },
    },
  ];
  // Not on Ctrl-C: `leave` stops the servers first.
  return new Listr<unknown>([...servers, ...PLAYS.map((play) => play.task(stores))], {
    registerSignalListeners: false,
  });
}

function printLeftOut(stores: SceneStores): void {
  const rows = LOCK_CHOICES.filter((strategy) => stores.missingFor(strategy) !== undefined);
  if (rows.length === 0) return;
  const servers = new Set(rows.flatMap((strategy) => stores.missingFor(strategy) ?? []));
  if (stores.isEmbedded)
    print('\nThe shop ran on the embedded PGlite, without transactions: only the lock kept buyers apart.');
  print(`\nRows left out: ${rows.join(', ')}. This command brings them:\n  ${installCommand([...servers])}`);
}

async function leave(exitCode: number): Promise<void> {
  // Written directly, because the list of tasks holds back other output. It has hidden the cursor.
  const showCursor = process.stdout.isTTY ? '\u001b[?25h' : '';
  writeSync(process.stdout.fd, `${showCursor}\nInterrupted: stopping the servers.\n`);
  await stopServersOf(globalThis);
  process.exit(exitCode);
}

function print(text: string): void {
  process.stdout.write(`${text}\n`);
}

main().catch((error: unknown) => {
  process.exitCode = 1;
  print(
    `\nThe demo could not be played to its end: ${error instanceof Error ? error.message : String(error)}`,
  );
});
