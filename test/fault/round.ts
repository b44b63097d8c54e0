import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as pause } from 'node:timers/promises';
import { checkHistory, type Violation } from './check-history';
import { Crew } from './crew';
import { FaultInjector } from './fault-injector';
import { type FaultKind, faultSchedule, type PlannedFault, printSchedule } from './fault-schedule';
import { type FaultRecord, type History, historyOf, type LockEvent, moment, settledAt } from './history';
import { watchForStalls } from './history-recorder';
import { RoundReport } from './round-report';
import type { Damage, FaultSubject, OpenSubject } from './subjects/fault-subject';
import { NotRun } from '../support/not-run';

export interface RoundRequest {
  readonly subject: FaultSubject;
  readonly seed: number;
  /** Milliseconds in which faults happen. The whole round takes longer. */
  readonly duration: number;
  /** The faults of the round, if not all of the subject. */
  readonly kinds?: readonly FaultKind[];
  /** Called when a fault begins. */
  readonly onFault?: (fault: PlannedFault) => void;
}

const KEYS = 2;
const KEYS_WITH_CARTS = 40;

/** The process that takes each lock once after all faults. */
const LAST = 'last';

/** Milliseconds at the end of a round that no fault excuses. All processes must have recovered by then. */
const CALM = 1_000;

/** Milliseconds in which all calls must end after a round. It is longer than their wait times. */
const END_LIMIT = 20_000;

/**
 * Lets several processes take locks while faults hit them and their store, and checks their history. The file with the
 * history is kept if a promise was broken.
 *
 * @throws {Error} the round did not end. The message has the seed and the faults, because the lock may be the cause.
 */
export async function runRound(request: RoundRequest): Promise<RoundReport> {
  const { subject, seed } = request;
  const names = processesOf(subject);
  const schedule = faultSchedule({
    seed,
    kinds: request.kinds ?? subject.faults,
    processes: names,
    duration: request.duration,
    lease: subject.lease,
  });
  const folder = mkdtempSync(join(tmpdir(), 'nestjs-distributed-lock-history-'));
  const historyFile = join(folder, 'history.jsonl');
  let report: RoundReport | undefined;
  try {
    report = await runSchedule({ ...request, names, schedule, historyFile });
    return report;
  } catch (error) {
    if (error instanceof NotRun) {
      rmSync(folder, { recursive: true });
      throw error;
    }
    const said = error instanceof Error ? error.message : String(error);
    throw new Error(
      `${subject.name}, seed ${seed}: the round failed: ${said}\n\n${printSchedule(schedule)}\n\n` +
        `The whole history is in ${historyFile}.`,
      { cause: error },
    );
  } finally {
    if (report?.violations.length === 0) rmSync(folder, { recursive: true, force: true });
  }
}

/** The names of the processes in a round. */
export function processesOf({ processes }: FaultSubject): readonly [string, ...string[]] {
  return Array.from({ length: processes }, (_, index) => `w${index + 1}`) as [string, ...string[]];
}

interface ScheduledRound extends RoundRequest {
  readonly names: readonly string[];
  readonly schedule: readonly PlannedFault[];
  readonly historyFile: string;
}

async function runSchedule({
  subject,
  seed,
  duration,
  names,
  schedule,
  historyFile,
  onFault = () => undefined,
}: ScheduledRound): Promise<RoundReport> {
  const store = await subject.open();
  try {
    const { recipe, tasks, lease, hasCarts = false } = subject;
    const keys = keysOf(hasCarts ? KEYS_WITH_CARTS : KEYS);
    const crew = await Crew.gather(
      { recipe, tasks, hasCarts, lease, seed, historyFile, keys },
      names,
      store.urls,
    );
    const stalls: FaultRecord[] = [];
    const unwatch = watchForStalls((from) => stalls.push({ kind: 'stall', from, until: moment() }));
    const injector = new FaultInjector(crew, store);
    try {
      const startedAt = performance.now();
      await injector.run(schedule, onFault);
      const calm = schedule.length > 0 ? subject.promises.aftermath + CALM : 0;
      await pause(Math.max(calm, duration - (performance.now() - startedAt)));
      await crew.stop(END_LIMIT);
      if (subject.scope === 'shared') await crew.probe(LAST, store.urls, END_LIMIT);
    } finally {
      await crew.dismiss();
      unwatch();
    }
    const history = historyOf(readEvents(historyFile), [...injector.records, ...stalls], moment());
    const violations = [
      ...checkHistory(history, subject.promises),
      ...(subject.scope === 'shared' ? unserved(history, keys) : []),
      ...(await leftovers(store, crew, history, keys)),
    ];
    return new RoundReport({ subject: subject.name, seed, schedule, history, historyFile, violations });
  } finally {
    await store.close();
  }
}

function keysOf(count: number): readonly [string, ...string[]] {
  return Array.from({ length: count }, (_, index) => `stock:${index + 1}`) as [string, ...string[]];
}

/** After all faults a new process must get every lock. */
function unserved({ calls, endedAt }: History, keys: readonly string[]): Violation[] {
  return keys.flatMap((key) => {
    const call = calls.find((one) => one.process === LAST && one.key === key);
    if (call !== undefined && call.claims.length > 0) return [];
    return [
      {
        broken: 'progress',
        says: `"${key}" was not granted after all faults had ended`,
        calls: call === undefined ? [] : [call],
        from: call?.invokedAt ?? endedAt,
        to: call === undefined ? endedAt : (settledAt(call) ?? endedAt),
      },
    ];
  });
}

async function leftovers(
  store: OpenSubject,
  crew: Crew,
  history: History,
  keys: readonly string[],
): Promise<Violation[]> {
  const whole = { calls: [], from: history.endedAt, to: history.endedAt };
  return [
    ...crew.troubles.map((says) => ({ ...whole, broken: 'residue' as const, says })),
    ...(await store.residue(keys)).map((says) => ({ ...whole, broken: 'residue' as const, says })),
    ...((await store.damage?.(history.calls)) ?? []).map(damageViolation),
  ];
}

function damageViolation({ says, calls }: Damage): Violation {
  const moments = calls.flatMap((call) => [call.invokedAt, call.endBegunAt ?? call.invokedAt]);
  return { broken: 'data', says, calls, from: Math.min(...moments), to: Math.max(...moments) };
}

function readEvents(file: string): LockEvent[] {
  // SIGKILL can cut off the last line of a process.
  return readFileSync(file, 'utf8')
    .split('\n')
    .filter((line) => line.endsWith('}'))
    .map((line) => JSON.parse(line) as LockEvent);
}
