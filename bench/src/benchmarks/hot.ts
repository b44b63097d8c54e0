import { isWanted, type Benchmark, type Report, type Settings, type Target } from '../benchmark';
import { REDIS_ENTRIES, type Entry } from '../contestants/index';
import { median, medianRatio } from '../measuring/statistics';
import type { TurnFindings } from '../measuring/turns';
import { digits, percent, times } from '../report/tables';
import { bars, type BarRow } from '../report/plots';
import { Team } from '../workers/team';
import { sentence } from '../workers/worker';
import type { RingInput } from './floor.worker';
import { PROCESSES, QueueTeam, rateWithoutLock } from './queue-team';

/** What the callers do, in milliseconds. */
interface Workload {
  readonly label: string;
  readonly inside: number;
  readonly maxPause: number;
  /** Its time, against the mean of all. The p99 of locks that poll needs more than a second. */
  readonly length: number;
}

const EMPTY: Workload = { label: 'empty', inside: 0, maxPause: 0, length: 1.8 };
const WORKING: Workload = { label: '1 ms', inside: 1, maxPause: 0, length: 0.6 };
/** Pauses mix the callers of all processes in the queue, so fewer of them share a grant. */
const PAUSING: Workload = { label: 'pauses', inside: 0, maxPause: 8, length: 0.6 };
const WORKLOADS = [EMPTY, PAUSING, WORKING];

const CALLERS = 100;
const ROUNDS = 3;
/** These are ten times as slow as the other peers, and each of their turns takes seconds to end. One round shows that. */
const SLOW_PEERS = ['node-redisson', 'effect'];
const TTL = 10_000;
const COUNTED_SECONDS = 0.5;
/** Seconds that a round takes beyond what is measured: its run-up and its end. */
const AROUND = 0.6;
const LONGEST_ROUND = 2;
/** Seconds in which Node can optimize the code of a contestant before it is measured. */
const WARM_UP = 2;
/** Seconds until the processes of a contestant have started, and are warm. */
const STARTING = 1.5 + WARM_UP;

export const hot: Benchmark = {
  name: 'hot',
  subject: '4 processes x 25 callers that queue for one lock in Redis',
  seconds: 160,
  run,
};

interface Standing {
  readonly entry: Entry;
  readonly bypass: number;
  readonly findings: Map<Workload, TurnFindings[]>;
  commands: number;
  error: string | undefined;
  /** Its processes, as long as they live. */
  team: QueueTeam | undefined;
}

async function run(settings: Settings): Promise<Report> {
  const { url } = await settings.startRedis();
  settings.progress('no lock, which must be caught');
  await showThatTheCheckCatches(url);
  const serialRates: number[] = [];
  const floorRate = await floor(url);
  const standings = REDIS_ENTRIES.filter(
    ({ name, kind }) => kind === 'ours' || isWanted(settings, name),
  ).flatMap((entry) =>
    (entry.kind === 'ours' ? [0, settings.bypass] : [0]).map((bypass): Standing => ({
      entry,
      bypass,
      findings: new Map(),
      commands: NaN,
      error: undefined,
      team: undefined,
    })),
  );
  const parts = standings.length * WORKLOADS.length * ROUNDS;
  const seconds = Math.min(
    LONGEST_ROUND,
    Math.max(0.3, (settings.seconds - standings.length * STARTING) / parts - AROUND),
  );
  for (let round = 0; round < ROUNDS; round += 1) {
    serialRates.push(await rateWithoutLock(url, 1));
    for (const standing of standings) {
      if (standing.error !== undefined || (round > 0 && SLOW_PEERS.includes(standing.entry.name))) continue;
      settings.progress(`round ${round + 1} of ${ROUNDS}: ${nameOf(standing)}`);
      await play(standing, { url, round, seconds });
    }
  }
  for (const standing of standings) await dismiss(standing);
  return report(standings, { serialRates, floorRate });
}

function nameOf({ entry, bypass }: Standing): string {
  return bypass === 0 ? entry.name : `${entry.name}, bypass ${bypass}`;
}

interface RoundOfOne {
  readonly url: string;
  readonly round: number;
  readonly seconds: number;
}

async function play(standing: Standing, round: RoundOfOne): Promise<void> {
  const { url } = round;
  const { bypass } = standing;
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
  { round, seconds }: RoundOfOne,
): Promise<number> {
  const name = nameOf(standing);
  let unserved = 0;
  for (const [at, workload] of WORKLOADS.entries()) {
    const found = await team.play({
      ...workload,
      key: `hot:${name}:${at}:${round}`,
      callers: CALLERS,
      seconds: seconds * workload.length,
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

/** What no lock can beat. */
interface Limits {
  /** Per round: the work of 1 ms without a lock, one after the other. */
  readonly serialRates: readonly number[];
  readonly floorRate: number;
}

function report(standings: readonly Standing[], limits: Limits): Report {
  const ran = standings.filter(({ error }) => error === undefined);
  return {
    tables: [
      {
        title: 'Locks per second',
        columns: [
          '',
          ...WORKLOADS.map(({ label }) => label),
          'p99 ms',
          'longest ms',
          'out of order',
          'commands per lock',
        ],
        rows: standings.map((standing) => [
          nameOf(standing),
          ...(standing.error === undefined ? cells(standing) : [standing.error]),
        ]),
        note: `Passing a lock to another process takes one message through Redis, and this machine can relay ${digits(limits.floorRate)} consecutive messages per second. A library can grant more locks per second than that only by passing the lock between calls of the same process.`,
      },
    ],
    targets: targetsOf(ran, limits),
    plots: [
      {
        file: 'hot.svg',
        specification: bars({
          title: '100 callers in 4 processes on one key',
          value: 'logarithmic',
          scale: 'log',
          rows: ran.flatMap((standing) => [
            bar(standing, 'locks a second', middle(standing, EMPTY, 'rate')),
            bar(standing, 'longest wait, milliseconds', middle(standing, EMPTY, 'worst')),
          ]),
        }),
      },
    ],
  };
}

function bar(standing: Standing, panel: string, value: number): BarRow {
  return { name: nameOf(standing), panel, value, ours: standing.entry.kind === 'ours' };
}

function cells(standing: Standing): string[] {
  return [
    ...WORKLOADS.map((workload) => digits(middle(standing, workload, 'rate'))),
    digits(middle(standing, EMPTY, 'p99')),
    digits(middle(standing, EMPTY, 'worst')),
    percent(middle(standing, EMPTY, 'outOfOrder')),
    digits(standing.commands),
  ];
}

function rounds({ findings }: Standing, workload: Workload, figure: keyof TurnFindings): number[] {
  return (findings.get(workload) ?? []).map((found) => found[figure]);
}

function middle(standing: Standing, workload: Workload, figure: keyof TurnFindings): number {
  return median(rounds(standing, workload, figure));
}

function targetsOf(ran: readonly Standing[], { serialRates }: Limits): Target[] {
  const ours = ran.find(({ entry, bypass }) => entry.kind === 'ours' && bypass === 0);
  if (ours === undefined) return [];
  const target = (what: string, goal: string, measured: string, met?: boolean): Target => ({
    benchmark: 'hot',
    what,
    goal,
    measured,
    met,
  });
  /** Compares with the peer that has the highest rate. */
  const againstBest = (what: string, workload: Workload, goal: number): Target => {
    const best = ran
      .filter(({ entry }) => entry.kind === 'peer')
      .sort((one, other) => middle(one, workload, 'rate') - middle(other, workload, 'rate'))
      .at(-1);
    if (best === undefined) return target(what, `>= ${goal} x`, '-');
    const theirs = rounds(best, workload, 'rate');
    const ratio = medianRatio(rounds(ours, workload, 'rate').slice(0, theirs.length), theirs);
    return target(what, `>= ${goal} x`, `${times(ratio)} (${best.entry.name})`, ratio >= goal);
  };
  const outOfOrder = Math.max(...WORKLOADS.map((workload) => middle(ours, workload, 'outOfOrder')));
  const ofSerial = medianRatio(rounds(ours, WORKING, 'rate'), serialRates);
  return [
    againstBest('empty, against peers', EMPTY, 4),
    againstBest('pauses, against peers', PAUSING, 1),
    target('1 ms, against no lock', '>= 0.85 x', times(ofSerial), ofSerial >= 0.85),
    target('out of order', '0', percent(outOfOrder), outOfOrder === 0),
    target('commands a lock', '<= 2', digits(ours.commands), ours.commands <= 2),
  ];
}
