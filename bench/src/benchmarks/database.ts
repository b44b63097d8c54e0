import { startMariadb } from '../../../test/support/servers/mariadb-server';
import { startMysql } from '../../../test/support/servers/mysql-server';
import { startPostgres } from '../../../test/support/servers/postgres-server';
import { provideServer } from '../../../test/support/servers/provide-servers';
import { TcpRelay } from '../../../test/support/tcp-relay';
import { isWanted, type Benchmark, type Report, type Settings, type Target } from '../benchmark';
import { medianRatio } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { Worker } from '../workers/team';
import { sentence } from '../workers/worker';
import type { LoopInput, LoopResult, OpenInput } from './database.worker';
import type { Store } from './sale-network';

const DATABASES = [
  { database: 'PostgreSQL', start: () => startPostgres() },
  {
    database: 'MariaDB',
    async start() {
      await provideServer('mariadb', { say: (line) => console.log(line) });
      return startMariadb();
    },
  },
  {
    database: 'MySQL',
    async start() {
      await provideServer('mysql', { say: (line) => console.log(line) });
      // As the MariaDB that it is compared with.
      return startMysql({ args: ['--skip-log-bin'] });
    },
  },
];
const MODES = [
  { label: '1 key', keys: 1, work: 'none', hasNetwork: false },
  { label: '64 keys', keys: 64, work: 'none', hasNetwork: false },
  { label: '1 key, sale', keys: 1, work: 'sell', hasNetwork: false },
  { label: '64 keys, sale', keys: 64, work: 'sell', hasNetwork: false },
  { label: '64 keys, sale, network', keys: 64, work: 'sell', hasNetwork: true },
] as const;
const MIN_MYSQL_SHARE = 0.9;
const CALLERS = 64;
const POOL_SIZE = 10;
const SET_UPS: readonly SetUp[] = [
  { label: 'default', way: 'typeorm', poolSize: POOL_SIZE },
  // Locked calls leave the last connection of a pool free.
  { label: 'equal connections', way: 'typeorm', poolSize: POOL_SIZE + 1, maxConnections: POOL_SIZE },
  { label: 'default, mapped row', way: 'typeorm, mapped row', poolSize: POOL_SIZE },
  { label: 'by hand', way: 'by hand', poolSize: POOL_SIZE },
];
const ROUNDS = 5;
/** Rounds that don't count, because Node optimizes TypeORM and the lock for several seconds. */
const WARM_UP_ROUNDS = 2;

export const database: Benchmark = {
  name: 'database',
  subject: 'typeormLock against a hand-written transaction with pessimistic_write, 64 callers, a pool of 10',
  seconds: 315,
  run,
};

interface SetUp extends Pick<OpenInput, 'way' | 'poolSize' | 'maxConnections'> {
  readonly label: string;
}

interface Standing extends SetUp {
  readonly database: string;
  readonly worker: Worker;
  readonly rates: number[][];
  error: string | undefined;
}

async function run(settings: Settings): Promise<Report> {
  const standings: Standing[] = [];
  const errors: Record<string, string> = {};
  const setUps = SET_UPS.filter(({ way }) => way === 'by hand' || isWanted(settings, way));
  const part =
    settings.seconds / (DATABASES.length * setUps.length * MODES.length * (ROUNDS + WARM_UP_ROUNDS));
  for (const { database: name, start } of DATABASES) {
    settings.progress(`start ${name}`);
    const server = await start().catch((error: unknown) => {
      errors[name] = sentence(error);
      return undefined;
    });
    if (server === undefined) continue;
    try {
      const own = setUps.map((setUp): Standing => {
        const worker = new Worker('benchmarks/database.worker');
        return { ...setUp, database: name, worker, rates: MODES.map(() => []), error: undefined };
      });
      standings.push(...own);
      await play(own, server, part, settings);
    } finally {
      await server.stop();
    }
  }
  return report(standings, errors);
}

/** Plays on loopback, and then lets the same warm processes connect through a proxy that delays each message. */
async function play(
  standings: readonly Standing[],
  server: Store,
  part: number,
  settings: Settings,
): Promise<void> {
  const proxy = await TcpRelay.open(server);
  proxy.slowDown(settings.delay);
  try {
    for (const hasNetwork of [false, true]) {
      const url = Object.assign(new URL(server.url), { port: (hasNetwork ? proxy : server).port }).href;
      for (const [at, { worker, way, poolSize, maxConnections }] of standings.entries()) {
        const input: OpenInput = { url, way, poolSize, maxConnections, prepare: at === 0 && !hasNetwork };
        await worker.ask('open', input);
      }
      await playRounds(standings, hasNetwork, part, settings);
      for (const { worker } of standings) await worker.ask('close', undefined);
    }
  } finally {
    for (const { worker } of standings) await worker.kill();
    await proxy.close();
  }
}

async function playRounds(
  standings: readonly Standing[],
  hasNetwork: boolean,
  seconds: number,
  settings: Settings,
): Promise<void> {
  for (let round = -WARM_UP_ROUNDS; round < ROUNDS; round += 1) {
    settings.progress(
      `${standings[0]?.database}: ${round < 0 ? 'warm up' : `round ${round + 1} of ${ROUNDS}`}`,
    );
    for (const [at, mode] of MODES.entries()) {
      if (mode.hasNetwork !== hasNetwork) continue;
      for (const standing of standings) {
        const rate = await loop(standing, { callers: CALLERS, keys: mode.keys, work: mode.work, seconds });
        if (round >= 0 && rate !== undefined) standing.rates[at]?.push(rate);
      }
    }
  }
}

async function loop(standing: Standing, input: LoopInput): Promise<number | undefined> {
  if (standing.error !== undefined) return undefined;
  try {
    const { rate, overlaps, lost } = await standing.worker.ask<LoopResult>('loop', input, input.seconds);
    if (overlaps > 0 || lost !== 0) {
      throw new Error(`disqualified: ${overlaps} were inside together, ${lost} sales were lost`);
    }
    return rate;
  } catch (error) {
    standing.error = sentence(error);
    return undefined;
  }
}

function report(standings: readonly Standing[], errors: Readonly<Record<string, string>>): Report {
  const ratio = (standing: Standing, mode: number): number => {
    const hand = standings.find(({ database: name, way }) => name === standing.database && way === 'by hand');
    return medianRatio(standing.rates[mode] ?? [], hand?.rates[mode] ?? []);
  };
  const ran = standings.filter(({ error }) => error === undefined);
  const shares = ran.flatMap((mysql) => {
    const mariadb = ran.find(({ database: name, label }) => name === 'MariaDB' && label === mysql.label);
    if (mysql.database !== 'MySQL' || mysql.way === 'by hand' || mariadb === undefined) return [];
    return MODES.map((_, mode) => ratio(mysql, mode) / ratio(mariadb, mode));
  });
  const target = (what: string, goal: number, measured: number): Target => ({
    benchmark: 'database',
    what,
    goal: `>= ${goal} x`,
    measured: times(measured),
    met: measured >= goal,
  });
  return {
    tables: [
      {
        title: 'Speed of `typeormLock()` relative to a hand-written row lock',
        columns: ['', ...MODES.map(({ label }) => label)],
        rows: [
          ...standings
            .filter(({ way, error }) => way !== 'by hand' || error !== undefined)
            .map((standing) => [
              `${standing.database}, ${standing.label}`,
              ...(standing.error === undefined
                ? MODES.map((_, mode) => digits(ratio(standing, mode)))
                : [standing.error]),
            ]),
          ...Object.entries(errors).map(([name, error]) => [name, error]),
        ],
      },
    ],
    targets:
      shares.length === 0
        ? []
        : [target("MySQL's ratios against MariaDB's, lowest", MIN_MYSQL_SHARE, Math.min(...shares))],
    plots: [],
  };
}
