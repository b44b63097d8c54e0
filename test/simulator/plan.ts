import type { Caller } from '../../libs/lock/src/stores/redis/core/lock-core.types';
import type { AfterRestart } from '../../libs/lock/src/stores/redis/core/restart-watch';
import { Random } from '../support/random';
import { FAULTS, type FaultKind } from './faults';

/** Milliseconds in which calls and faults begin. */
export const SPAN = 15_000;

/** Milliseconds for which a new process takes a server for young. As with the real limit, some calls have a longer `ttl`. */
export const YOUTH = 2_000;

/** The settings of a run. */
export interface Settings {
  readonly seed: number;
  /** RESP3 has replies and messages on one socket, RESP2 on two. */
  readonly resp: 2 | 3;
  readonly isCluster: boolean;
  readonly processes: number;
  readonly bypass: number;
  readonly replicas: number;
  readonly afterRestart: AfterRestart;
  /** Whether a process can end its old connection on the server. An ACL can forbid it. */
  readonly mayKill: boolean;
  /** As shipped, or with a summary from two grants on. With 'mixed', every other process has the last release's scripts. */
  readonly scripts: 'shipped' | 'early summary' | 'mixed';
  /** Of a packet, in milliseconds. */
  readonly latency: number;
  /** Whether the only faults are stale connections, one per process at most. Those may fail no call. */
  readonly isOnlyStale: boolean;
  /** If true, the process releases an ended call's grant, and Redis keeps the lock closed for the rest of a long `holdAtLeast`. */
  readonly hasManyKeys: boolean;
  /** Whether long holders confirm their leases again and again, as the steps of an import do. */
  readonly hasSteps: boolean;
}

/** One call, or several calls of one caller in a row. Durations are in milliseconds. */
export interface CallPlan extends Pick<Caller, 'waits' | 'ttl' | 'holdAtLeast' | 'limit'> {
  readonly at: number;
  readonly process: number;
  readonly lock: string;
  readonly waitTime: number;
  /** How long the method runs. */
  readonly hold: number;
  /** The duration that it passes to `extend`, or 0. */
  readonly extend: number;
  /** How often it calls again as soon as it has ended. */
  readonly again: number;
}

/** The kind of fault decides what its numbers mean: see faults.ts. */
export interface FaultPlan {
  readonly at: number;
  readonly kind: FaultKind;
  readonly who: number;
  readonly duration: number;
  /** Whether it is the harder of two variants. */
  readonly isHard: boolean;
  readonly lock: string;
}

/** The plan of a run. Calls and faults can be removed without a change to the others. */
export interface Plan {
  readonly settings: Settings;
  readonly calls: readonly CallPlan[];
  readonly faults: readonly FaultPlan[];
}

/** The calls of a run. */
interface Crowd {
  readonly callers: readonly [least: number, most: number];
  /** One of this many calls holds the lock for long, so that leases matter. */
  readonly long: number;
  /** One of this many calls is a non-waiting call. */
  readonly tries: number;
  /** The other calls hold the lock for at most this many microseconds. */
  readonly hold: number;
  readonly again: number;
  /** One of this many calls comes alone. The others come in groups. */
  readonly alone: number;
}

const CROWDS: readonly Crowd[] = [
  // Order matters where calls come often.
  { callers: [5, 40], long: 12, tries: 6, hold: 3_000, again: 60, alone: 2 },
  // Leases matter where calls hold the lock for long.
  { callers: [5, 25], long: 2, tries: 10, hold: 3_000, again: 5, alone: 1 },
  // Small runs are cheap, so that many faults meet few calls.
  { callers: [2, 8], long: 1, tries: 10, hold: 0, again: 0, alone: 1 },
  { callers: [2, 8], long: 1, tries: 10, hold: 0, again: 0, alone: 1 },
  { callers: [2, 6], long: 20, tries: 1, hold: 50_000, again: 60, alone: 2 },
  // Many calls share a grant, and a process has more entries than fit in one command.
  { callers: [200, 600], long: 400, tries: 200, hold: 0, again: 60, alone: 8 },
];

/** What calls on one lock accept beside them. Most locks are for one call at a time. */
const LIMITS: readonly (readonly number[])[] = [
  [1],
  [1],
  [1],
  // A semaphore, readers and writers, and calls with different limits.
  [2],
  [1, Infinity, Infinity],
  [1, 2, 3, 5, Infinity],
];

export function planOf(seed: number): Plan {
  const random = new Random(seed);
  const isCluster = random.oneIn(3);
  const settings: Settings = {
    seed,
    isCluster,
    resp: random.oneIn(3) ? 2 : 3,
    processes: random.between(2, 5),
    bypass: random.oneIn(5) ? random.between(1, 5) : 0,
    replicas: random.oneIn(5) ? 1 : 0,
    afterRestart: random.oneIn(2) ? (seed % 11 < 5 ? 'always' : 'seen') : 'young',
    mayKill: !random.oneIn(3),
    latency: random.pick([0.3, 1, 5]),
    isOnlyStale: seed % 8 === 0,
    hasManyKeys: seed % 5 < 2,
    hasSteps: seed % 7 > 4,
    scripts: (['shipped', 'early summary', 'mixed'] as const)[seed % 3],
  };
  const locks = Array.from({ length: random.between(1, 3) }, (_, at) => `{lock-${at + 1}}`);
  const crowd = random.pick(CROWDS);
  const ttl = random.pick([500, 1_000, 3_000]);
  const hasOneTtl = !random.oneIn(4);
  // Most locks of an application are used by one process at a time.
  const limits = random.pick(LIMITS);
  const isShared = !random.oneIn(3);
  // A silent process with many waiters delays all others.
  const hasHub = random.oneIn(3);
  const calls = Array.from({ length: random.between(...crowd.callers) }, (): CallPlan => {
    const process = hasHub && !random.oneIn(4) ? 1 : random.between(1, settings.processes);
    const isLong = random.oneIn(crowd.long);
    return {
      at: !random.oneIn(crowd.alone) ? random.between(0, 10) * 500 : random.between(0, SPAN * 1_000) / 1_000,
      process,
      lock: isShared ? random.pick(locks) : locks[process % locks.length],
      waits: !random.oneIn(crowd.tries),
      waitTime: random.pick([20, 200, 1_000, 5_000, 20_000, 20_000]),
      ttl: hasOneTtl ? ttl : random.pick([300, 1_000, 4_000]),
      holdAtLeast: random.oneIn(crowd.long + 10) ? random.between(1, 1_500) : 0,
      limit: random.pick(limits),
      hold: isLong
        ? random.between(100, 5 * ttl)
        : random.oneIn(2)
          ? 0
          : random.between(0, crowd.hold) / 1_000,
      extend: isLong && random.oneIn(3) ? random.between(100, 2 * ttl) : 0,
      again: random.between(0, isLong ? 2 : crowd.again),
    };
  });
  const kinds = (Object.keys(FAULTS) as FaultKind[]).filter((kind) => FAULTS[kind].inCluster !== !isCluster);
  // Some faults are dangerous only together, or again and again.
  const favourite = random.pick(kinds);
  // Some bugs show only if no other fault excuses them.
  const most = random.pick([0, 1, 2, 4, 15, 15]);
  const faults = Array.from({ length: random.between(Math.min(most, 1), most) }, (): FaultPlan => ({
    at: random.between(1, SPAN * 1_000) / 1_000,
    kind: random.oneIn(3) ? favourite : random.pick(kinds),
    who: hasHub && random.oneIn(2) ? 1 : random.between(1, settings.processes),
    duration: random.pick([1, 20, 200, 1_000, 2 * ttl, 8 * ttl]) * (random.between(50, 150) / 100),
    isHard: random.oneIn(2),
    lock: random.pick(locks),
  }));
  calls.sort((a, b) => a.at - b.at);
  const planned = settings.isOnlyStale ? staleBefore(calls, random) : faults;
  return { settings, calls, faults: planned.sort((a, b) => a.at - b.at) };
}

/** The connections of each process die just before one of its non-waiting calls. */
function staleBefore(calls: readonly CallPlan[], random: Random): FaultPlan[] {
  // A connection that dies during the first handshake is an outage.
  const tries = calls.filter(({ waits, at }) => !waits && at >= 500);
  return [...new Set(tries.map(({ process }) => process))].map((who) => {
    const { at, lock } = random.pick(tries.filter(({ process }) => process === who));
    return {
      at: at - 0.001,
      kind: 'stale',
      who,
      duration: random.between(1, 2),
      isHard: random.oneIn(2),
      lock,
    };
  });
}
