import { fork, type ChildProcess } from 'node:child_process';
import { randomInt } from 'node:crypto';
import { once } from 'node:events';
import { join } from 'node:path';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { sharedMysql, sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { TcpProxy } from '../support/tcp-proxy';
import { openDataSource } from '../support/typeorm/lock-data-source';

const WORKER = compiledWorker(join(__dirname, 'sleeping-database.worker.ts'));
/** Two full hours in a row. They are random, because the database may have the claims of an earlier test. */
const FIRST_HOUR = randomInt(500_000, 600_000);
const TICKS = [FIRST_HOUR, FIRST_HOUR + 1].map((hour) => hour * 3_600_000);
const MAX_WAIT_MS = 60_000;

describe('three servers whose database sleeps between the ticks', () => {
  let database: SharedServer | undefined;
  let proxy: TcpProxy | undefined;
  let servers: ChildProcess[] = [];

  afterEach(async () => {
    await Promise.all(servers.map(async (server) => server.kill('SIGKILL') && once(server, 'exit')));
    await proxy?.close();
    await database?.stop();
    [servers, proxy, database] = [[], undefined, undefined];
  });

  it.each([
    ['sql', 'PostgreSQL', sharedPostgres],
    ['sql', 'MySQL', sharedMysql],
    ['typeorm', 'PostgreSQL', sharedPostgres],
  ] as [string, string, () => Promise<SharedServer>][])(
    'run each tick once: %s on %s',
    async (strategy, _name, startDatabase) => {
      database = await startDatabase();
      if (strategy === 'typeorm') {
        const dataSource = await openDataSource(database.url);
        await dataSource.runMigrations().finally(() => dataSource.destroy());
      }
      const url = new URL(database.url);
      proxy = await TcpProxy.open({ host: url.hostname, port: Number(url.port) });
      url.host = `127.0.0.1:${proxy.port}`;

      const reports: { server: ChildProcess; what: string; tick?: number }[] = [];
      servers = [1, 2, 3].map(() => fork(WORKER, [strategy, url.href], { execArgv: [] }));
      for (const server of servers)
        server.on('message', ([what, tick]: [string, number]) => reports.push({ server, what, tick }));
      const all = (wanted: string) => reports.filter(({ what }) => what === wanted);
      const untilAll = (what: string, tick?: number): Promise<unknown> => {
        const has = (server: ChildProcess): boolean =>
          all(what).some((report) => report.server === server && (!tick || report.tick === tick));
        return eventually(`all servers report "${what}"`, () => servers.every(has), MAX_WAIT_MS);
      };
      await untilAll('ready');

      for (const [earlier, tick] of TICKS.entries()) {
        // As a serverless database does, it closes its connections, and answers new ones only when it is awake.
        proxy.fallSilent();
        proxy.cut();
        for (const server of servers) server.send(tick);
        await untilAll('unanswered', tick);
        proxy.speakAgain();
        await untilAll('answered', tick);
        await eventually('the run has ended', () => all('released').length > earlier, MAX_WAIT_MS);
      }

      expect(all('runs').map(({ tick }) => tick)).toEqual(TICKS);
    },
    5 * MAX_WAIT_MS,
  );
});
