import { setTimeout as sleep } from 'node:timers/promises';
import type { Benchmark, Report, Settings } from '../benchmark';
import { countCommands } from '../measuring/commands';
import { median } from '../measuring/statistics';
import { digits, percent } from '../report/tables';
import { Team } from '../workers/team';
import type { ServerInput } from './page.worker';

const LOCKS = 10_000;
const SERVERS = ['the server of the page', 'the other server'];
const ROUNDS = 3;
/** Seconds between two requests of the page in a browser. */
const INTERVAL = 2;
const WARM_UP = 20;

export const page: Benchmark = {
  name: 'page',
  subject: 'the dashboard, open and closed, while two servers hold 10,000 locks',
  seconds: 48,
  run,
};

/** What one round has cost. */
interface Cost {
  /** The share of a core, per server. */
  readonly cores: readonly number[];
  /** Commands to Redis per second. */
  readonly commands: number;
}

interface Overview {
  readonly templates: readonly { readonly holding: number }[];
}

async function run(settings: Settings): Promise<Report> {
  const { url } = await settings.startRedis();
  const requests = Math.max(1, Math.floor((settings.seconds - WARM_UP) / (2 * ROUNDS * INTERVAL)));
  const seconds = requests * INTERVAL;
  const servers = new Team('benchmarks/page.worker', SERVERS.length);
  const measure = async (visitor?: () => Promise<void>): Promise<Cost> => {
    let cores: number[] = [];
    const commands = await countCommands(url, async () => {
      [cores] = await Promise.all([servers.ask<number>('shareOfCore', seconds, seconds), visitor?.()]);
    });
    return { cores, commands: commands / seconds };
  };
  try {
    const input: ServerInput = { url, locks: LOCKS / SERVERS.length };
    const [address = ''] = await servers.ask<string>('open', input);
    // Meanwhile, Node compiles the code of the page and collects the garbage of the start.
    await visit(address, WARM_UP / INTERVAL);
    const open: Cost[] = [];
    const closed: Cost[] = [];
    for (let round = 0; round < ROUNDS; round += 1) {
      settings.progress(`round ${round + 1} of ${ROUNDS}`);
      closed.push(await measure());
      open.push(await measure(() => visit(address, requests)));
    }
    return report(open, closed);
  } finally {
    await servers.end();
  }
}

/** Sends the requests of an open page. */
async function visit(address: string, requests: number): Promise<void> {
  for (let request = 0; request < requests; request += 1) {
    const [response] = await Promise.all([fetch(`${address}/overview`), sleep(INTERVAL * 1_000)]);
    const shown = ((await response.json()) as Overview).templates[0]?.holding;
    if (shown !== LOCKS) throw new Error(`disqualified: the page shows ${shown} of ${LOCKS} locks`);
  }
}

function report(open: readonly Cost[], closed: readonly Cost[]): Report {
  const cores = (costs: readonly Cost[]): number[] =>
    SERVERS.map((_, server) => median(costs.map((cost) => cost.cores[server] ?? NaN)));
  const commands = (costs: readonly Cost[]): number => Math.max(...costs.map((cost) => cost.commands));
  const busiest = Math.max(...cores(open));
  return {
    tables: [
      {
        title: `Share of a core while two servers hold ${digits(LOCKS)} locks together`,
        columns: ['page', ...SERVERS, 'commands per second'],
        rows: Object.entries({ open, closed }).map(([name, costs]) => [
          name,
          ...cores(costs).map(percent),
          digits(commands(costs)),
        ]),
      },
    ],
    targets: [
      {
        benchmark: 'page',
        what: 'open, on the busiest server',
        goal: '< 1 % of a core',
        measured: percent(busiest),
        met: busiest < 0.01,
      },
      {
        benchmark: 'page',
        what: 'closed, commands per second',
        goal: '0',
        measured: digits(commands(closed)),
        met: commands(closed) === 0,
      },
    ],
    plots: [],
  };
}
