import { startMariadb } from '../../../test/support/servers/mariadb-server';
import { startMysql } from '../../../test/support/servers/mysql-server';
import { startPostgres } from '../../../test/support/servers/postgres-server';
import { provideServer } from '../../../test/support/servers/provide-servers';
import { isWanted, type Benchmark, type Report, type Settings, type Target } from '../benchmark';
import { medianRatio } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { Worker } from '../workers/team';
import { sentence } from '../workers/worker';
import type { LoopInput, LoopResult, OpenInput, Way } from './database.worker';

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
  { label: '1 key', keys: 1, work: 'none' },
  { label: '64 keys', keys: 64, work: 'none' },
  { label: '1 key, sale', keys: 1, work: 'sell' },
  { label: '64 keys, sale', keys: 64, work: 'sell' },
] as const;
const WAYS: readonly Way[] = ['typeorm', 'typeorm, mapped row', 'by hand'];
const MIN_MYSQL_SHARE = 0.9;
const CALLERS = 64;
const POOL_SIZE = 10;
const ROUNDS = 5;
/** Rounds that don't count, because Node optimizes TypeORM and the lock for several seconds. */
const WARM_UP_ROUNDS = 2;

export const database: Benchmark = {
  name: 'database',
  subject: 'typeormLock against a hand-written transaction with pessimistic_write, 64 callers, a pool of 10',
  seconds: 225,
  run,
};

interface Standing {
  readonly database: string;
  readonly way: Way;
  readonly worker: Worker;
  readonly rates: number[][];
  error: string | undefined;
}

async function run(settings: Settings): Promise<Report> {
  const standings: Standing[] = [];
  const errors: Record<string, string> = {};
  const ways = WAYS.filter((way) => way === 'by hand' || isWanted(settings, way));
  const part = settings.seconds / (DATABASES.length * ways.length * MODES.length * (ROUNDS + WARM_UP_ROUNDS));
  for (const { database: name, start } of DATABASES) {
    settings.progress(`start ${name}`);
    const server = await start().catch((error: unknown) => {
      errors[name] = sentence(error);
      return undefined;
    });
    if (server === undefined) continue;
    try {
      const own = ways.map((way): Standing => {
        const worker = new Worker('benchmarks/database.worker');
        return { database: name, way, worker, rates: MODES.map(() => []), error: undefined };
      });
      standings.push(...own);
      await play(own, { url: server.url, part, settings });
    } finally {
      await server.stop();
    }
  }
  return report(standings, errors);
}

async function play(
  standings: readonly Standing[],
  { url, part, settings }: { readonly url: string; readonly part: number; readonly settings: Settings },
): Promise<void> {
  try {
    for (const [at, { worker, way }] of standings.entries()) {
      const input: OpenInput = { url, way, poolSize: POOL_SIZE, prepare: at === 0 };
      await worker.ask('open', input);
    }
    for (let round = -WARM_UP_ROUNDS; round < ROUNDS; round += 1) {
      settings.progress(
        `${standings[0]?.database}: ${round < 0 ? 'warm up' : `round ${round + 1} of ${ROUNDS}`}`,
      );
      for (const [at, { keys, work }] of MODES.entries()) {
        for (const standing of standings) {
          const rate = await loop(standing, { callers: CALLERS, keys, work, seconds: part });
          if (round >= 0 && rate !== undefined) standing.rates[at]?.push(rate);
        }
      }
    }
  } finally {
    for (const { worker } of standings) await worker.kill();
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
    const mariadb = ran.find(({ database: name, way }) => name === 'MariaDB' && way === mysql.way);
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
        title: 'Against the row lock by hand',
        columns: ['', ...MODES.map(({ label }) => label)],
        rows: [
          ...standings
            .filter(({ way, error }) => way !== 'by hand' || error !== undefined)
            .map((standing) => [
              standing.way === 'typeorm'
                ? standing.database
                : `${standing.database}, ${standing.way.replace('typeorm, ', '')}`,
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
