import { TcpRelay } from '../../../test/support/tcp-relay';
import { isWanted, type Benchmark, type Report, type Settings, type Target } from '../benchmark';
import { REDIS_ENTRIES, type Entry } from '../contestants/index';
import { median, medianRatio } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { Team } from '../workers/team';
import { sentence } from '../workers/worker';
import type { LoopInput, LoopResult } from './uncontended.worker';

const MODES = [
  { label: 'one at a time', keys: 1, place: 'near', goal: undefined },
  // The release of one key and the request for the next can't share a command.
  { label: 'changing keys', keys: 1, changesKey: true, place: 'near', goal: undefined },
  { label: '64 keys', keys: 64, place: 'near', goal: 1.3 },
  // 0.55 times as long.
  { label: '1 ms network', keys: 1, place: 'far', goal: 1.82 },
] as const;
const DELAY = 1;
const ROUNDS = 5;
const TTL = 10_000;
/** Seconds in which Node can optimize the code of a contestant before it is measured. */
const WARM_UP = 0.75;

export const uncontended: Benchmark = {
  name: 'uncontended',
  subject: 'acquire and release of a free lock in Redis, one process',
  seconds: 75,
  run,
};

interface Standing {
  readonly entry: Entry;
  readonly workers: { readonly near: Team; readonly far: Team };
  readonly rates: number[][];
  error: string | undefined;
}

async function run(settings: Settings): Promise<Report> {
  const redis = await settings.startRedis();
  const network = await TcpRelay.open(redis);
  network.slowDown(DELAY);
  const standings: Standing[] = REDIS_ENTRIES.filter(
    ({ name, kind }) => kind === 'floor' || isWanted(settings, name),
  ).map((entry) => ({
    entry,
    workers: {
      near: new Team('benchmarks/uncontended.worker', 1),
      far: new Team('benchmarks/uncontended.worker', 1),
    },
    rates: MODES.map(() => []),
    error: undefined,
  }));
  const measured = Math.max(5, settings.seconds - MODES.length * WARM_UP * standings.length);
  const part = measured / (standings.length * MODES.length * ROUNDS);
  for (const standing of standings) {
    settings.progress(`${standing.entry.name}: open`);
    await attempt(standing, () => open(standing.workers.near, standing.entry, redis.url));
    const farUrl = `redis://127.0.0.1:${network.port}`;
    await attempt(standing, () => open(standing.workers.far, standing.entry, farUrl));
    await attempt(standing, async () => {
      for (const mode of MODES) await loop(standing, { ...mode, keys: 64 }, WARM_UP);
    });
  }
  for (let round = 0; round < ROUNDS; round += 1) {
    settings.progress(`round ${round + 1} of ${ROUNDS}`);
    for (const [at, mode] of MODES.entries()) {
      for (const standing of standings) {
        await attempt(standing, async () => {
          const result = await loop(standing, mode, part);
          standing.rates[at]?.push(result.rate);
        });
      }
    }
  }
  for (const { workers } of standings) await Promise.all([workers.near.end(), workers.far.end()]);
  await network.close();
  return report(standings);
}

/** Opens, and shows that it excludes. */
async function open(worker: Team, { name }: Entry, url: string): Promise<void> {
  await worker.ask('open', { name, options: { url, ttl: TTL, bypass: 0 } });
  const [overlaps] = await worker.ask<number>('rivalry', undefined);
  if (overlaps !== 0) throw new Error(`disqualified: ${overlaps} were inside together`);
}

async function loop(
  standing: Standing,
  mode: Omit<LoopInput, 'seconds'> & { readonly place: 'near' | 'far' },
  seconds: number,
): Promise<LoopResult> {
  const input: LoopInput = { ...mode, seconds };
  const [result] = await standing.workers[mode.place].ask<LoopResult>('loop', input, seconds);
  if (result === undefined) throw new Error('no result');
  if (result.overlaps > 0) throw new Error(`disqualified: ${result.overlaps} were inside together`);
  return result;
}

async function attempt(standing: Standing, step: () => Promise<void>): Promise<void> {
  if (standing.error !== undefined) return;
  await step().catch((error: unknown) => (standing.error = sentence(error)));
}

function report(standings: readonly Standing[]): Report {
  const floor = standings.find(({ entry }) => entry.kind === 'floor');
  const ratio = ({ rates }: Standing, mode: number): number =>
    medianRatio(rates[mode] ?? [], floor?.rates[mode] ?? []);
  const ran = standings.filter(({ error }) => error === undefined);
  const ours = ran.find(({ entry }) => entry.kind === 'ours');
  return {
    tables: [
      {
        title: 'Speed relative to a hand-written `SET NX` lock ("plain")',
        columns: ['', ...MODES.map(({ label }) => label)],
        rows: standings.map((standing) => [
          standing.entry.name,
          ...(standing.error === undefined
            ? MODES.map((_, mode) => digits(ratio(standing, mode)))
            : [standing.error]),
        ]),
        note: `From left to right, the 1.00 in the row "plain" stands for this many locks per second: ${MODES.map((_, mode) => digits(median(floor?.rates[mode] ?? []))).join('; ')}.`,
      },
    ],
    targets: ours === undefined ? [] : targetsOf(ours, ran, ratio),
    plots: [],
  };
}

function targetsOf(
  ours: Standing,
  ran: readonly Standing[],
  ratio: (standing: Standing, mode: number) => number,
): Target[] {
  return MODES.flatMap(({ label, goal }, mode) => {
    const own = ratio(ours, mode);
    const best = ran
      .filter(({ entry }) => entry.kind === 'peer')
      .map((standing) => ({
        name: standing.entry.name,
        ratio: medianRatio(ours.rates[mode] ?? [], standing.rates[mode] ?? []),
      }))
      .sort((one, other) => one.ratio - other.ratio)[0];
    return [
      ...(goal === undefined
        ? []
        : [
            {
              benchmark: 'uncontended',
              what: `${label}, against plain`,
              goal: `>= ${goal} x`,
              measured: times(own),
              met: own >= goal,
            },
          ]),
      {
        benchmark: 'uncontended',
        what: `${label}, against peers`,
        goal: '> 1 x',
        measured: `${times(best?.ratio ?? NaN)}${best === undefined ? '' : ` (${best.name})`}`,
        met: best === undefined ? undefined : best.ratio > 1,
      },
    ];
  });
}
