import { fork, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { join } from 'node:path';
import type { JobRecord } from 'nestjs-distributed-lock';
import { command } from '../managed/support';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';
import { sharedMysql, sharedPostgres, type SharedServer } from '../support/servers/shared-server';

const WORKER = compiledWorker(join(__dirname, 'job-records.worker.ts'));
const MAX_WAIT_MS = 60_000;
const HOUR = 3_600_000;

class Server {
  readonly process: ChildProcess;
  private readonly reports: [what: string, value?: unknown][] = [];

  constructor(url: string, nightlyAt: number, settleAt: number, ahead: number) {
    this.process = fork(WORKER, [url, nightlyAt, settleAt, ahead].map(String), { execArgv: [] });
    this.process.on('message', (report: [string]) => this.reports.push(report));
  }

  told(wanted: string): unknown[] {
    return this.reports.filter(([what]) => what === wanted).map(([, value]) => value);
  }

  loaded(): Promise<void> {
    return eventually('it is loaded', () => this.told('loaded').length > 0, MAX_WAIT_MS);
  }

  async ask<T>(order: string): Promise<T> {
    const before = this.told(order).length;
    this.process.send(order);
    await eventually(`the answer to ${order}`, () => this.told(order).length > before, MAX_WAIT_MS);
    return this.told(order)[before] as T;
  }

  /** Resolves to the records, once their last runs have these outcomes. */
  async sees(outcomes: Record<string, RegExp>): Promise<JobRecord[]> {
    let jobs: JobRecord[] = [];
    const hasThem = async (): Promise<boolean> => {
      jobs = await this.ask<JobRecord[]>('jobs');
      const matching = jobs.filter(({ key, lastRun }) => outcomes[key]?.test(lastRun?.outcome ?? 'none'));
      return matching.length === Object.keys(outcomes).length;
    };
    await eventually(`the outcomes of ${Object.keys(outcomes).join()}`, hasThem, MAX_WAIT_MS);
    return jobs;
  }

  async kill(): Promise<void> {
    if (this.process.kill('SIGKILL')) await once(this.process, 'exit');
  }
}

describe('servers that start after the only one was killed', () => {
  let store: SharedServer | undefined;
  let servers: Server[] = [];

  afterEach(async () => {
    await Promise.all(servers.map((server) => server.kill()));
    await store?.stop();
  });

  it.each([
    ['Redis', startRedis],
    ['PostgreSQL', sharedPostgres],
    ['MySQL', sharedMysql],
  ] as [string, () => Promise<SharedServer>][])(
    'tell apart its success, throw and death, and run a missed tick once: %s',
    async (_name, startStore) => {
      const { url } = (store = await startStore());
      const settleAt = Math.ceil(Date.now() / 1_000) * 1_000 + HOUR;
      const [first] = (servers = [new Server(url, settleAt, settleAt, 0)]);
      await first.loaded();
      await first.ask('start');
      const nightlyAt = await first.ask<number>('fire soon');
      // On a busy machine, the run that hangs may have lost its lock already.
      await first.sees({
        report: /succeeded/,
        invoice: /failed/,
        export: /running|interrupted/,
        settle: /none/,
      });
      await first.kill();

      // By their clocks, the tick of `settle` was half an hour ago.
      servers = [1, 2, 3].map(() => new Server(url, nightlyAt, settleAt, 1.5 * HOUR));
      await Promise.all(servers.map((server) => server.loaded()));
      await Promise.all(servers.map((server) => server.ask('start')));
      const seen = await Promise.all(
        servers.map((server) => server.sees({ export: /interrupted/, settle: /succeeded/ })),
      );
      await Promise.all(servers.map((server) => server.ask('close')));

      const run = { tick: new Date(nightlyAt).toISOString(), server: { pid: first.process.pid } };
      const tomorrow = (at: number): string => new Date(at + 24 * HOUR).toISOString();
      const monitor = await command(['jobs', '--json', '--timeout', '1m', '--url', url]);
      for (const jobs of [...seen, JSON.parse(monitor.printed) as JobRecord[]]) {
        expect(jobs).toMatchObject([
          { key: 'export', status: 'interrupted', lastRun: run },
          {
            key: 'invoice',
            status: 'failed',
            lastRun: { ...run, error: { class: 'BankError', code: 'E_BANK' } },
          },
          { key: 'report', status: 'fine', lastSuccess: run, nextDueAt: tomorrow(nightlyAt) },
          {
            key: 'settle',
            status: 'fine',
            lastSuccess: { tick: new Date(settleAt).toISOString() },
            nextDueAt: tomorrow(settleAt),
          },
        ]);
      }
      expect(monitor.code).toBe(5);
      expect(monitor.printed).not.toContain('declined');
      expect(servers.flatMap((server) => server.told('runs'))).toEqual(['settle']);
    },
    5 * MAX_WAIT_MS,
  );
});
