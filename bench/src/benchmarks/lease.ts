import { startMariadb } from '../../../test/support/servers/mariadb-server';
import { startMysql } from '../../../test/support/servers/mysql-server';
import { startPostgres } from '../../../test/support/servers/postgres-server';
import { tryToProvide } from '../../../test/support/servers/provide-servers';
import { StatementProxy } from '../../../test/support/statement-proxy';
import type { Benchmark, Report, Settings, Target } from '../benchmark';
import { median } from '../measuring/statistics';
import { digits, percent, times } from '../report/tables';
import { Worker } from '../workers/team';
import type { HoldInput, HoldResult, Way } from './lease.worker';

const ROUNDS = 9;
const HELD = { locks: 1_000, ttl: 3_000 };

/** With durable commits, because a lease that a crash forgets is none. */
export const DATABASES = [
  { name: 'PostgreSQL', kind: 'postgresql', start: () => startPostgres({ settings: { fsync: 'on' } }) },
  {
    name: 'MariaDB',
    kind: 'mariadb',
    start: () => startMariadb({ args: ['--innodb-flush-log-at-trx-commit=1'] }),
  },
  {
    name: 'MySQL',
    kind: 'mysql',
    start: () => startMysql({ args: ['--innodb-flush-log-at-trx-commit=1', '--innodb-flush-method=fsync'] }),
  },
] as const;

export const lease: Benchmark = {
  name: 'lease',
  subject: 'sqlLock(): a free lock against a lease row by hand, and 1,000 held locks',
  seconds: 60,
  run,
};

interface Figures extends HoldResult {
  readonly name: string;
  /** Free locks per second. */
  readonly ours: number;
  readonly byHand: number;
  readonly ratio: number;
  readonly roundTrips: number;
  readonly connections: number;
}

async function run({ seconds, progress }: Settings): Promise<Report> {
  const all: Figures[] = [];
  for (const { name, kind, start } of DATABASES) {
    if (!(await tryToProvide(kind, { say: progress }))) continue;
    progress(name);
    const server = await start();
    try {
      all.push({ name, ...(await measure(server.url, seconds / DATABASES.length)) });
    } finally {
      await server.stop();
    }
  }
  return report(all);
}

async function measure(url: string, seconds: number): Promise<Omit<Figures, 'name'>> {
  const workers: Worker[] = [];
  const open = async (way: Way, address = url): Promise<Worker> => {
    const worker = new Worker('benchmarks/lease.worker');
    workers.push(worker);
    await worker.ask('open', { url: address, way });
    return worker;
  };
  const part = (0.7 * seconds) / (2 * (ROUNDS + 2));
  const rate = (worker: Worker, length = part): Promise<number> => worker.ask('free', length, length);
  const proxy = await StatementProxy.open(url);
  try {
    const [ours, byHand] = [await open('sqlLock'), await open('by hand')];
    for (const worker of [ours, byHand]) await rate(worker, 2 * part);
    const rounds: (readonly [number, number])[] = [];
    while (rounds.length < ROUNDS) rounds.push([await rate(ours), await rate(byHand)]);

    const watched = await open('sqlLock', proxy.url);
    const before = proxy.sent.length;
    await rate(watched);
    const roundTrips = (proxy.sent.length - before) / (await watched.ask<number>('cycles', undefined));
    const input: HoldInput = { ...HELD, seconds: Math.max(0.25 * seconds, (1.5 * HELD.ttl) / 1_000) };
    return {
      ours: median(rounds.map(([one]) => one)),
      byHand: median(rounds.map(([, other]) => other)),
      ratio: median(rounds.map(([one, other]) => one / other)),
      roundTrips,
      ...(await watched.ask<HoldResult>('hold', input, input.seconds)),
      connections: proxy.opened,
    };
  } finally {
    for (const worker of workers) await worker.kill();
    await proxy.close();
  }
}

function report(all: readonly Figures[]): Report {
  const ofEach = (figure: (figures: Figures) => string): string => all.map(figure).join(', ');
  const most = (figure: 'roundTrips' | 'connections' | 'lost'): number =>
    Math.max(...all.map((one) => one[figure]));
  const targets: Target[] = [
    {
      benchmark: 'lease',
      what: `a free lock, against a lease row by hand (${ofEach(({ name }) => name)})`,
      goal: '2 round trips, >= 0.9 x',
      measured: `${digits(most('roundTrips'))} round trips, ${ofEach(({ ratio }) => times(ratio))}`,
      met: most('roundTrips') <= 2 && all.every(({ ratio }) => ratio >= 0.9),
    },
    {
      benchmark: 'lease',
      what: '1,000 held locks, on the worst database',
      goal: '2 connections, none lost',
      measured: `${most('connections')} connections, ${most('lost')} lost`,
      met: most('connections') <= 2 && most('lost') === 0,
    },
  ];
  return {
    tables: [
      {
        title: 'sqlLock(): free locks per second of one caller, and 1,000 held locks',
        columns: ['', 'sqlLock()', 'by hand', 'ratio', 'held: least of the ttl left'],
        rows: all.map(({ name, ours, byHand, ratio, leastLeft }) => [
          name,
          digits(ours),
          digits(byHand),
          times(ratio),
          percent(leastLeft),
        ]),
        note: 'Durable commits, on loopback. The held locks have a ttl of 3 s, and are renewed when 67 % of it is left.',
      },
    ],
    targets: all.length === 0 ? [] : targets,
    plots: [],
  };
}
