import { isWanted, type Benchmark, type Report, type Settings, type Target } from '../benchmark';
import { REDIS_ENTRIES, type Entry } from '../contestants/index';
import { median } from '../measuring/statistics';
import type { TurnFindings } from '../measuring/turns';
import { digits, percent, times } from '../report/tables';
import { bars } from '../report/plots';
import { Team } from '../workers/team';
import { sentence } from '../workers/worker';
import type { RingInput } from './floor.worker';
import { PROCESSES, QueueTeam, rateWithoutLock } from './queue-team';

/** What the callers do, in milliseconds. */
interface Workload {
  readonly label: string;
  readonly inside: number;
  readonly maxPause: number;
}

const EMPTY: Workload = { label: '0 ms inside', inside: 0, maxPause: 0 };
const WORKING: Workload = { label: '1 ms inside', inside: 1, maxPause: 0 };
/** Pauses mix the callers of all processes in the queue, so fewer of them share a grant. */
const PAUSING: Workload = { label: '0 ms inside, up to 8 ms between calls', inside: 0, maxPause: 8 };

const CALLERS = 100;
const ROUNDS = { strict: 3, bypass: 2 };
const TTL = 10_000;
const COUNTED_SECONDS = 0.5;
/** Seconds that a round takes beyond what is measured: its run-up and its end. */
const AROUND = 0.6;
const LONGEST_ROUND = 2;
/** Seconds in which Node can optimize the code of a contestant before it is measured. */
const WARM_UP = 3;
/** Seconds until the processes of a contestant have started, and are warm. */
const STARTING = 1.5 + WARM_UP;

export const hot: Benchmark = {
  name: 'hot',
  subject: '4 processes x 25 callers that queue for one lock in Redis',
  seconds: 220,
  run,
};

interface Standing {
  readonly entry: Entry;
  readonly findings: Map<Workload, TurnFindings[]>;
  commands: number;
  error: string | undefined;
  /** Its processes, as long as they live. */
  team: QueueTeam | undefined;
}

async function run(settings: Settings): Promise<Report> {
  const { url } = await settings.startRedis();
  const workloads = settings.bypass === 0 ? [EMPTY, PAUSING, WORKING] : [EMPTY];
  settings.progress('no lock, which must be caught');
  await showThatTheCheckCatches(url);
  const serialRates: number[] = [];
  const floorRates: number[] = [];
  const standings: Standing[] = REDIS_ENTRIES.filter(
    ({ name, kind }) => kind === 'ours' || isWanted(settings, name),
  ).map((entry) => ({ entry, findings: new Map(), commands: NaN, error: undefined, team: undefined }));
  const rounds = settings.bypass === 0 ? ROUNDS.strict : ROUNDS.bypass;
  const parts = standings.length * workloads.length * rounds;
  const seconds = Math.min(
    LONGEST_ROUND,
    Math.max(0.3, (settings.seconds - standings.length * STARTING) / parts - AROUND),
  );
  for (let round = 0; round < rounds; round += 1) {
    if (settings.bypass === 0) {
      serialRates.push(await rateWithoutLock(url, 1));
      floorRates.push(await floor(url));
    }
    for (const standing of standings) {
      if (standing.error !== undefined) continue;
      settings.progress(`round ${round + 1} of ${rounds}: ${standing.entry.name}`);
      await play(standing, { url, round, workloads, seconds, bypass: settings.bypass });
    }
  }
  for (const standing of standings) await dismiss(standing);
  return report(standings, {
    workloads,
    serialRate: median(serialRates),
    floorRate: median(floorRates),
    bypass: settings.bypass,
  });
}

interface RoundOfOne {
  readonly url: string;
  readonly round: number;
  readonly workloads: readonly Workload[];
  readonly seconds: number;
  readonly bypass: number;
}

async function play(standing: Standing, round: RoundOfOne): Promise<void> {
  const { url, bypass } = round;
  try {
    if (standing.team === undefined) {
      standing.team = new QueueTeam(url);
      const { name } = standing.entry;
      await standing.team.open(name, { ttl: TTL, bypass });
      await standing.team.play({ key: `hot:${name}:warm-up`, callers: CALLERS, inside: 0, seconds: WARM_UP });
    }
    const unserved = await playWith(standing.team, standing, round);
    // Those who still try would do so in the others' rounds.
    if (unserved > 0) await dismiss(standing);
  } catch (error) {
    standing.error = sentence(error);
    await dismiss(standing);
  }
}

async function playWith(
  team: QueueTeam,
  standing: Standing,
  { round, workloads, seconds }: RoundOfOne,
): Promise<number> {
  const { name } = standing.entry;
  let unserved = 0;
  for (const [at, workload] of workloads.entries()) {
    const found = await team.play({
      ...workload,
      key: `hot:${name}:${at}:${round}`,
      callers: CALLERS,
      seconds,
    });
    standing.findings.set(workload, [...(standing.findings.get(workload) ?? []), found]);
    unserved += found.unserved;
  }
  if (round > 0) return unserved;
  standing.commands = await team.commandsPerLock({
    key: `hot:${name}:counted`,
    callers: CALLERS,
    inside: 0,
    seconds: COUNTED_SECONDS,
  });
  return unserved;
}

async function dismiss(standing: Standing): Promise<void> {
  await standing.team?.end();
  standing.team = undefined;
}

async function showThatTheCheckCatches(url: string): Promise<void> {
  const team = new QueueTeam(url);
  try {
    await team.open('no-lock', { ttl: TTL, bypass: 0 });
    const caught = await team
      .play({ key: 'none', callers: CALLERS, inside: 1, seconds: 0.1 })
      .catch(sentence);
    if (typeof caught !== 'string' || !caught.includes('disqualified')) {
      throw new Error(
        'The check of exclusion lets the absence of a lock pass: nothing here would prove anything.',
      );
    }
  } finally {
    await team.end();
  }
}

/** Hops per second of a message that the processes pass around by `PUBLISH`: a hand-off without any other work. */
async function floor(url: string): Promise<number> {
  const ring = new Team('benchmarks/floor.worker', PROCESSES);
  try {
    await ring.ask('join', (position: number): RingInput => ({ url, position, size: PROCESSES }));
    await ring.ask('start', (position: number) => position === 0);
    await ring.ask('count', WARM_UP);
    return (await ring.ask<number>('count', 1)).reduce((sum, rate) => sum + rate);
  } finally {
    await ring.end();
  }
}

interface Frame {
  readonly workloads: readonly Workload[];
  readonly serialRate: number;
  readonly floorRate: number;
  readonly bypass: number;
}

function report(standings: readonly Standing[], frame: Frame): Report {
  const title = frame.bypass === 0 ? 'hot' : `hot --bypass ${frame.bypass}`;
  const ran = standings.filter(({ error }) => error === undefined);
  const notes = new Map([
    [
      PAUSING,
      `The floor, one message that four processes pass around: ${digits(frame.floorRate)} hops a second.`,
    ],
    [WORKING, `The same work without a lock, one after the other: ${digits(frame.serialRate)} a second.`],
  ]);
  return {
    tables: frame.workloads.map((workload) => ({
      title: `4 processes x 25 callers on one key, ${workload.label}`,
      columns: ['', 'locks/s', 'p50 ms', 'p99 ms', 'worst ms', 'out of order', 'commands a lock'],
      rows: standings.map((standing) => [
        standing.entry.name,
        ...(standing.error === undefined ? cells(standing, workload) : [standing.error]),
      ]),
      note: notes.get(workload),
    })),
    targets: targetsOf(title, ran, frame),
    plots: [
      {
        file: frame.bypass === 0 ? 'hot.svg' : 'hot-bypass.svg',
        specification: bars({
          title: `100 callers in 4 processes on one key${frame.bypass === 0 ? '' : `, bypass ${frame.bypass}`}`,
          value: 'logarithmic',
          scale: 'log',
          rows: ran.flatMap((standing) => [
            bar(standing, 'locks a second', middle(standing, EMPTY, 'rate')),
            bar(standing, 'p99 wait, milliseconds', middle(standing, EMPTY, 'p99')),
          ]),
        }),
      },
    ],
  };
}

function bar(standing: Standing, panel: string, value: number) {
  return { name: standing.entry.name, panel, value, ours: standing.entry.kind === 'ours' };
}

function cells(standing: Standing, workload: Workload): string[] {
  return [
    digits(middle(standing, workload, 'rate')),
    digits(middle(standing, workload, 'p50')),
    digits(middle(standing, workload, 'p99')),
    digits(middle(standing, workload, 'worst')),
    percent(middle(standing, workload, 'outOfOrder')),
    workload === EMPTY ? digits(standing.commands) : '',
  ];
}

function middle({ findings }: Standing, workload: Workload, figure: keyof TurnFindings): number {
  return median((findings.get(workload) ?? []).map((found) => found[figure]));
}

function targetsOf(benchmark: string, ran: readonly Standing[], frame: Frame): Target[] {
  const ours = ran.find(({ entry }) => entry.kind === 'ours');
  if (ours === undefined) return [];
  const target = (what: string, goal: string, measured: string, met?: boolean): Target => ({
    benchmark,
    what,
    goal,
    measured,
    met,
  });
  /** Compares with the peer that has the highest rate, or the lowest p99. */
  const againstBest = (what: string, workload: Workload, figure: 'rate' | 'p99', goal: number): Target => {
    const isRate = figure === 'rate';
    const best = ran
      .filter(({ entry }) => entry.kind === 'peer')
      .sort((one, other) => middle(one, workload, figure) - middle(other, workload, figure))
      .at(isRate ? -1 : 0);
    const wanted = `${isRate ? '>=' : '<'} ${goal} x`;
    if (best === undefined) return target(what, wanted, '-');
    const ratio = middle(ours, workload, figure) / middle(best, workload, figure);
    return target(
      what,
      wanted,
      `${times(ratio)} (${best.entry.name})`,
      isRate ? ratio >= goal : ratio < goal,
    );
  };
  const goals = frame.bypass === 0 ? { rate: 4, p99: 0.05 } : { rate: 20, p99: 1 };
  const againstPeers = [
    againstBest('locks a second, against the best peer', EMPTY, 'rate', goals.rate),
    againstBest('p99, against the lowest of the peers', EMPTY, 'p99', goals.p99),
  ];
  if (frame.bypass > 0) return againstPeers;
  const outOfOrder = Math.max(...frame.workloads.map((workload) => middle(ours, workload, 'outOfOrder')));
  const ofSerial = middle(ours, WORKING, 'rate') / frame.serialRate;
  return [
    ...againstPeers,
    againstBest('with pauses, against the best peer', PAUSING, 'rate', 1),
    target(
      'with pauses, against the floor',
      'reported',
      times(middle(ours, PAUSING, 'rate') / frame.floorRate),
    ),
    target('out of order', '0', percent(outOfOrder), outOfOrder === 0),
    target('commands a lock', '<= 2', digits(ours.commands), ours.commands <= 2),
    target('with 1 ms inside, of the serial limit', '>= 0.85 x', times(ofSerial), ofSerial >= 0.85),
  ];
}
