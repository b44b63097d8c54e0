import { fork } from 'node:child_process';
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { parseArgs } from 'node:util';
import { BrokenPromise } from './checks';
import { planOf } from './plan';
import { PLANTED_BUGS } from './planted-bugs';
import { failureOf, shrink, storyOf } from './shrink';
import { Simulation } from './simulation';
import { loadSubject } from './subject';

const USAGE = `npm run simulate -- [options]
  --minutes 10         runs this long (default: 1)
  --grants 20000000    runs until it has made this many grants
  --total runs.json    adds up runs in this file. The next run continues with the next seed
  --seed 7             the first seed (default: by the clock)
  --workers 2          the number of processes (default: 1)
  --replay 64          runs one seed, and prints how it fails
  --planted            breaks the lock on purpose, and fails if the simulator doesn't notice`;

/** Seconds in which one core must find a planted bug. */
const PLANTED_LIMIT = 60;

/** Larger runs make many grants, but small ones find more. */
const MAX_PLANTED_CALLS = 100;

/** More failed seeds would show nothing new. */
const MAX_FAILURES = 10;

interface Figures {
  seeds: number;
  grants: number;
  /** Grants to non-waiting calls that outlasted a connection. */
  retries: number;
  /** By kind. */
  readonly faults: Record<string, number>;
  /** The broken promises, by seed. */
  readonly failures: Record<string, string>;
  /** The next seed. */
  next: number;
}

interface Total extends Figures {
  seconds: number;
}

const { values } = parseArgs({
  options: {
    minutes: { type: 'string' },
    grants: { type: 'string' },
    total: { type: 'string' },
    seed: { type: 'string' },
    workers: { type: 'string', default: '1' },
    replay: { type: 'string' },
    planted: { type: 'boolean', default: false },
    /** The distance between two seeds of a worker, because several workers share them. */
    step: { type: 'string' },
    help: { type: 'boolean', default: false },
  },
});

async function main(): Promise<void> {
  if (values.help) console.log(USAGE);
  else if (values.planted) await findPlantedBugs();
  else if (values.replay !== undefined) await replay(Number(values.replay));
  else if (values.step !== undefined) await work(Number(values.seed), Number(values.step));
  else await lead();
}

/** Prints how a seed fails, with as few calls and faults as possible. */
async function replay(seed: number): Promise<void> {
  const subject = await loadSubject();
  const plan = planOf(seed);
  if (failureOf(subject, plan) === undefined) return console.log(`Seed ${seed} does not fail.`);
  const smallest = shrink(subject, plan);
  console.log(`Seed ${seed}: ${JSON.stringify(smallest.settings)}`);
  for (const line of storyOf(subject, smallest)) console.log(line);
  console.log(`\n${failureOf(subject, smallest)}`);
  process.exitCode = 1;
}

/** Runs seeds until the main process ends it, and sends the results there. */
async function work(seed: number, step: number): Promise<void> {
  const subject = await loadSubject();
  for (; process.connected; seed += step) {
    const plan = planOf(seed);
    const faults: Record<string, number> = {};
    for (const { kind } of plan.faults) faults[kind] = (faults[kind] ?? 0) + 1;
    const figures: Figures = { seeds: 1, grants: 0, retries: 0, faults, failures: {}, next: seed + 1 };
    try {
      ({ grants: figures.grants, retries: figures.retries } = new Simulation(subject, plan).run());
    } catch (error) {
      figures.failures[seed] =
        error instanceof BrokenPromise ? error.message : String((error as Error).stack);
    }
    await new Promise((sent) => process.send?.(figures, sent));
    // The main process has ended.
    await new Promise(setImmediate);
  }
}

/** Lets workers run seeds, and adds up their results. */
async function lead(): Promise<void> {
  const { total: file, workers } = values;
  const total: Total =
    file !== undefined && existsSync(file)
      ? (JSON.parse(readFileSync(file, 'utf8')) as Total)
      : {
          seeds: 0,
          grants: 0,
          retries: 0,
          seconds: 0,
          faults: {},
          failures: {},
          next: Date.now() % 1_000_000,
        };
  const seed = (total.next = Number(values.seed ?? total.next));
  const before = total.seconds;
  const startedAt = performance.now();
  const minutes = Number(values.minutes ?? (values.grants === undefined ? 1 : Infinity));
  console.log(`Seeds from ${seed}, ${workers} workers`);
  const report = (): void => {
    total.seconds = before + (performance.now() - startedAt) / 1_000;
    const { seconds, seeds, grants } = total;
    const speed = Math.round(grants / seconds);
    console.log(`${seconds.toFixed(0)} s: ${seeds} seeds, ${grants} grants, ${speed} a second`);
    if (file !== undefined) writeFileSync(file, JSON.stringify(total, undefined, 2));
  };
  const children = Array.from({ length: Number(workers) }, (_, at) =>
    fork(__filename, ['--seed', String(seed + at), '--step', workers]),
  );
  const reporting = setInterval(report, 10_000);
  await new Promise<void>((end) => {
    if (minutes < Infinity) setTimeout(end, minutes * 60_000);
    for (const child of children) {
      // A worker never ends by itself.
      child.on('exit', end);
      child.on('message', ({ seeds, grants, retries, faults, failures, next }: Figures) => {
        total.seeds += seeds;
        total.grants += grants;
        total.retries += retries;
        total.next = Math.max(total.next, next);
        for (const [kind, count] of Object.entries(faults)) {
          total.faults[kind] = (total.faults[kind] ?? 0) + count;
        }
        for (const [failed, reason] of Object.entries(failures))
          console.log(`Seed ${failed} fails: ${reason}`);
        Object.assign(total.failures, failures);
        if (Object.keys(total.failures).length >= MAX_FAILURES || total.grants >= Number(values.grants))
          end();
      });
    }
  });
  clearInterval(reporting);
  if (children.some(({ exitCode }) => exitCode !== null)) process.exitCode = 1;
  for (const child of children) child.kill();
  report();
  const faults = Object.entries(total.faults).map(([kind, count]) => `${count} ${kind}`);
  console.log(`Faults: ${faults.join(', ')}`);
  console.log(`Non-waiting calls that got the lock on a new connection: ${total.retries}`);
  const failed = Object.keys(total.failures);
  console.log(`Failed seeds: ${failed.length === 0 ? 'none' : failed.join(', ')}`);
  if (failed.length === 0) return;
  console.log(`\nTo see the first one again: npm run simulate -- --replay ${failed[0]}\n`);
  await replay(Number(failed[0]));
}

async function findPlantedBugs(): Promise<void> {
  const rows: Record<string, { seconds: string; noticed: string }> = {};
  const unbroken = await loadSubject();
  for (const { name, edits } of PLANTED_BUGS) {
    const subject = await loadSubject(edits);
    const startedAt = process.cpuUsage();
    const seconds = (): number => {
      const { user, system } = process.cpuUsage(startedAt);
      return (user + system) / 1_000_000;
    };
    let failure: string | undefined;
    for (let seed = 1; failure === undefined && seconds() < PLANTED_LIMIT; seed += 1) {
      const plan = planOf(seed);
      if (plan.calls.length > MAX_PLANTED_CALLS) continue;
      failure = failureOf(subject, plan);
      // This seed must pass without the bug.
      if (failure !== undefined && failureOf(unbroken, plan) !== undefined) failure = undefined;
    }
    const taken = seconds().toFixed(1);
    console.log(`${name}: ${failure === undefined ? 'NOT NOTICED' : `noticed in ${taken} s`}`);
    rows[name] = { seconds: taken, noticed: failure?.split('\n')[0] ?? 'NO' };
    if (failure === undefined) process.exitCode = 1;
  }
  console.table(rows);
}

void main();
