import { fork, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { join } from 'node:path';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';
import { sharedMysql, sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { openDataSource } from '../support/typeorm/lock-data-source';

const WORKER = compiledWorker(join(__dirname, 'ticks.worker.ts'));
/** For a longer run: `TICKS=60 npx jest test/jobs/ticks --silent=false`. */
const TICKS = Number(process.env['TICKS'] ?? 6);
const MAX_WAIT_MS = 60_000 + TICKS * 1_000;

class Server {
  readonly process: ChildProcess;
  readonly reports: [what: string, tick?: number][] = [];

  constructor(strategy: string, url: string, late: number) {
    this.process = fork(WORKER, [strategy, url, String(late)], { execArgv: [] });
    this.process.on('message', (report: [string]) => this.reports.push(report));
  }

  count(...wanted: string[]): number {
    return this.reports.filter(([what]) => wanted.includes(what)).length;
  }

  /** Kills it between two ticks. */
  async finish(): Promise<void> {
    this.process.send('stop');
    const isIdle = (): boolean => this.count('fires') === this.count('released', 'skipped', 'unavailable');
    await eventually('the last tick has ended', () => this.count('stop') > 0 && isIdle(), MAX_WAIT_MS);
    await this.kill();
  }

  async kill(): Promise<void> {
    if (this.process.kill('SIGKILL')) await once(this.process, 'exit');
  }
}

async function withLockTable(starting: Promise<SharedServer>): Promise<SharedServer> {
  const dataSource = await openDataSource((await starting).url);
  await dataSource.runMigrations();
  await dataSource.destroy();
  return starting;
}

describe('three servers with skewed clocks, of which the earliest is killed', () => {
  let store: SharedServer | undefined;
  let servers: Server[] = [];

  afterEach(async () => {
    await Promise.all(servers.map((server) => server.kill()));
    await store?.stop();
  });

  it.each([
    ['redis', 'Redis', startRedis],
    ['sql', 'PostgreSQL', sharedPostgres],
    ['sql', 'MySQL', sharedMysql],
    ['typeorm', 'PostgreSQL', () => withLockTable(sharedPostgres())],
  ] as [string, string, () => Promise<SharedServer>][])(
    'run each tick once: %s on %s',
    async (strategy, name, startStore) => {
      const { url } = (store = await startStore());
      servers = [0, 1_300, 2_600].map((late) => new Server(strategy, url, late));
      const [earliest, ...others] = servers;
      const total = (what: string): number => servers.reduce((sum, server) => sum + server.count(what), 0);
      const ticks = (): number =>
        new Set(
          servers.flatMap(({ reports }) =>
            reports.filter(([what]) => what === 'fires').map(([, tick]) => tick),
          ),
        ).size;
      await eventually('all are ready', () => total('ready') === 3, MAX_WAIT_MS);

      for (const server of servers) server.process.send('start');
      await eventually('half of the ticks', () => earliest.count('fires') >= TICKS / 2 - 1, MAX_WAIT_MS);
      await earliest.finish();
      const before = ticks();
      await eventually('the other ticks', () => ticks() >= Math.max(TICKS, before + 1), MAX_WAIT_MS);
      await Promise.all(others.map((server) => server.finish()));

      if (process.env['TICKS'])
        console.log(`${strategy} on ${name}: ${total('runs')} runs in ${ticks()} ticks`);
      expect(total('fires')).toBeGreaterThan(ticks());
      expect(total('runs')).toBeGreaterThan(0);
      // On a busy machine, a tick can find the last run still going on, or no answer of the store.
      expect(total('runs') + total('busy')).toBeLessThanOrEqual(ticks());
      expect(total('runs') + total('busy') + total('unavailable')).toBeGreaterThanOrEqual(ticks());
    },
    3 * MAX_WAIT_MS,
  );
});
