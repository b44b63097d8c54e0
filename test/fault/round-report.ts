import type { Violation } from './check-history';
import { type PlannedFault, printSchedule } from './fault-schedule';
import type { Call, FaultRecord, History, Moment } from './history';

export interface RoundResult {
  readonly subject: string;
  readonly seed: number;
  readonly schedule: readonly PlannedFault[];
  readonly history: History;
  /** All events, one per line. The file is kept if a promise was broken. */
  readonly historyFile: string;
  readonly violations: readonly Violation[];
}

/** A round with fewer grants proves nothing. */
const MIN_GRANTS = 10;

/** Broken promises that are printed with their part of the history. */
const MAX_SHOWN = 3;
/** Broken promises that are printed. */
const MAX_NAMED = 30;

/** The result of a round. */
export class RoundReport {
  constructor(readonly result: RoundResult) {}

  get violations(): readonly Violation[] {
    return this.result.violations;
  }

  get grants(): number {
    return this.result.history.calls.filter(({ claims }) => claims.length > 0).length;
  }

  /** How often each kind of fault happened, including stalls of the machine. */
  get faults(): ReadonlyMap<string, number> {
    return countBy(this.result.history.faults.map(({ kind }) => kind));
  }

  /** How often each error happened, by its code. */
  get errors(): ReadonlyMap<string, number> {
    return countBy(this.result.history.calls.flatMap(({ rejected }) => rejected?.code ?? []));
  }

  /** @throws {Error} a promise was broken, or the round had too few grants or faults to prove anything. */
  assertKept(): void {
    if (this.violations.length > 0) throw new Error(this.print());
    const { subject, seed, schedule, history } = this.result;
    const happened = history.faults.filter(({ kind }) => kind !== 'stall').length;
    if (happened !== schedule.length || this.grants < MIN_GRANTS) {
      throw new Error(
        `${subject}, seed ${seed}: proves nothing, with ${this.grants} grants and ${happened} of ${schedule.length} faults.`,
      );
    }
  }

  print(): string {
    const { subject, seed, schedule, history, historyFile, violations } = this.result;
    return [
      `${subject}, seed ${seed}: ${violations.length} promises broken in ${this.grants} grants.`,
      `Planned faults, in milliseconds from the start of the round:\n${printSchedule(schedule)}`,
      `Faults that happened, in milliseconds from the first call:\n${printFaults(history)}`,
      ...violations.slice(0, MAX_SHOWN).map((violation) => printViolation(violation, history)),
      ...violations.slice(MAX_SHOWN, MAX_NAMED).map(({ broken, says }) => `${broken} is broken: ${says}`),
      `The whole history is in ${historyFile}.`,
    ].join('\n\n');
  }
}

function countBy(values: readonly string[]): ReadonlyMap<string, number> {
  const counts = new Map<string, number>();
  for (const value of values) counts.set(value, (counts.get(value) ?? 0) + 1);
  return counts;
}

const MAX_LINES = 60;
/** Microseconds that are printed before and after a violation. */
const CONTEXT = 50_000;

/** The part of a history that broke a promise, one line per event, with times in milliseconds. */
export function printViolation(violation: Violation, history: History): string {
  const start = history.calls[0]?.invokedAt ?? 0;
  const window = { from: violation.from - CONTEXT, to: violation.to + CONTEXT };
  const keys = new Set(violation.calls.map(({ key }) => key));
  const concerned = new Set(violation.calls);
  const lines = [
    ...history.calls
      .filter(({ key }) => keys.has(key))
      .flatMap((call) => linesOf(call).map((line) => ({ ...line, mark: concerned.has(call) ? '>' : ' ' }))),
    ...history.faults.flatMap((fault) => linesOfFault(fault).map((line) => ({ ...line, mark: '!' }))),
  ]
    .filter(({ at }) => at >= window.from && at <= window.to)
    .sort((one, other) => one.at - other.at);
  return [
    `${violation.broken} is broken: ${violation.says}`,
    ...shorten(lines).map(
      ({ at, mark, text }) => `${mark} ${((at - start) / 1_000).toFixed(1).padStart(10)} ${text}`,
    ),
  ].join('\n');
}

/** One line per fault that happened. Stalls of the machine are left out. */
export function printFaults({ calls, faults }: History): string {
  const start = calls[0]?.invokedAt ?? 0;
  const sinceStart = (at: Moment): string => String(Math.round((at - start) / 1_000));
  return faults
    .filter(({ kind }) => kind !== 'stall')
    .map(
      ({ kind, target = 'the store', from, until }) =>
        `${sinceStart(from).padStart(8)} ms  ${kind} hits ${target} until ${sinceStart(until)} ms`,
    )
    .join('\n');
}

interface Line {
  readonly at: Moment;
  readonly text: string;
  readonly mark: string;
}

/** Keeps all lines that concern the violation, and the last ones of the others. */
function shorten(lines: readonly Line[]): readonly Line[] {
  if (lines.length <= MAX_LINES) return lines;
  const kept = lines.filter(({ mark }) => mark !== ' ');
  const room = Math.max(0, MAX_LINES - kept.length);
  const others = lines.filter(({ mark }) => mark === ' ');
  const shown = new Set([...kept, ...(room === 0 ? [] : others.slice(-room))]);
  return lines.filter((line) => shown.has(line));
}

function linesOf(call: Call): Omit<Line, 'mark'>[] {
  const { id, key } = call;
  const wait =
    call.waitEndsAt === Infinity
      ? 'without limit'
      : `${Math.round((call.waitEndsAt - call.invokedAt) / 1_000)} ms`;
  const lines: [Moment | undefined, string][] = [
    [call.invokedAt, `asks for "${key}", waits ${wait}`],
    [call.arrivedAt, 'is queued'],
    [call.abortedAt, 'aborts'],
    [call.rejected?.at, `fails with ${call.rejected?.code}`],
    [call.grantedAt, `gets "${key}" with ${call.token}${call.claims.length === 0 ? ', too late' : ''}`],
    ...call.claims.map(({ at, until }): [Moment, string] => [
      at,
      until === Infinity ? 'holds' : `holds, for ${Math.round((until - at) / 1_000)} ms more`,
    ]),
    [call.lostAt, 'gets the signal that its lock is lost'],
    [call.releasedAt, `releases "${key}"`],
    [call.killedAt, 'is killed'],
  ];
  return lines.flatMap(([at, what]) => (at === undefined ? [] : [{ at, text: `${id} ${what}` }]));
}

function linesOfFault({ kind, target = 'the store', from, until }: FaultRecord): Omit<Line, 'mark'>[] {
  return [
    { at: from, text: `${kind} hits ${target}` },
    { at: until, text: `${kind} at ${target} is over` },
  ];
}
