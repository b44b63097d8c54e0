import type { LockRecord } from './checks';
import type { Call, Process } from './process';
import { timeOf, type Server } from './server';

/** Milliseconds between two checks. Useless entries must be gone by the second one. */
export const INSPECTION_PAUSE = 250;

/** A grant in force. */
export interface Grant {
  readonly holder: string;
  readonly token: number;
  /** As the scripts have them. */
  readonly entries: readonly string[];
  /** Whether no other may be in force beside it. */
  readonly isExclusive: boolean;
  /** How many milliseconds of it are left. */
  readonly ends: number;
}

/** The state of a lock in Redis at one check. */
interface Look {
  readonly at: number;
  readonly server: Server;
  readonly grants: readonly Grant[];
  /** Members of the queue. */
  readonly entries: ReadonlySet<string>;
  /** How many calls of each process had stopped waiting. */
  readonly stopped: ReadonlyMap<Process, number>;
}

/** Checks Redis during the calls. Finds queue entries and grants that no call uses, because they cost time and memory. */
export class Inspection {
  private last: Look | undefined;
  /** Entries and a grant that a fail-over brought back: Redis had confirmed their end, but its replica did not know. */
  private restored = new Set<string | number>();

  constructor(
    private readonly state: string,
    private readonly record: LockRecord,
  ) {}

  failedOver(server: Server): void {
    const { grants, entries } = this.read(server);
    this.restored = new Set([...grants.map(({ token }) => token), ...entries]);
  }

  /** Redis must keep the lock for at least as long as its holder relies on it, and no longer than its calls asked for. */
  private checkLease({ grants }: Look): string | undefined {
    const { holding, losses, longestLease } = this.record;
    for (const { holder, token, ends, entries } of grants) {
      // A grace period, and a `holdAtLeast` that is left to Redis, have no process.
      const byCalls = /^[.!]+$/.test(holder) ? longestLease : this.record.askedBy(holder, timeOf(token));
      const asked = Math.max(byCalls, ...entries.map((entry) => Number(entry.split(':')[2])));
      // Redis counts whole milliseconds.
      if (ends > asked + 2)
        return `Redis keeps the grant ${token} for ${ends} ms more, but no call asked for more than ${asked} ms`;
    }
    for (const call of holding) {
      const { remaining } = call;
      // A token can be a little ahead of the clock.
      if (remaining === 0 || (losses.at(-1)?.at ?? 0) > timeOf(call.token) - 1) continue;
      const kept = Math.max(0, ...grants.filter((grant) => isOf(grant, call)).map(({ ends }) => ends));
      // Its clock may be slower.
      if (remaining * 0.999 > kept + 1)
        return `${call.name} relies on the lock for ${remaining} ms more, but Redis keeps it for ${kept} ms`;
    }
    return undefined;
  }

  get grants(): readonly Grant[] {
    return this.last?.grants ?? [];
  }

  /** Whether a grant in force is for an entry of this command. */
  isGranted([requests = '']: readonly string[] = []): boolean {
    const [process, told] = [requests.slice(0, 32), requests.slice(33).split(',')];
    return this.grants.some(
      ({ holder, entries }) =>
        holder === process &&
        entries.some((entry) => told.some((request) => request.startsWith(`${entry}:`))),
    );
  }

  /** For how many calls of a process Redis has an entry in the queue, or a grant in force. */
  placesOf({ id }: Process): number {
    if (this.last === undefined) return 0;
    const mine = [...this.last.entries]
      .filter((entry) => entry.startsWith(id))
      .map((entry) => entry.slice(id.length));
    for (const { holder, entries } of this.grants) if (holder === id) mine.push(...entries);
    return mine.reduce((sum, entry) => sum + Number(entry.split(':')[1]), 0);
  }

  /** Says what is wrong with the lock on this server. Processes that had trouble lately are not `well`. */
  look(server: Server, well: readonly Process[], isMoving: boolean): string | undefined {
    const { last, record, restored } = this;
    const now = (this.last = this.read(server));
    const text = server.data.text(this.state, server.time) ?? '';
    if (!hasTrueSummary(text)) return `The summary of ${this.state} is wrong: ${text}`;
    if (last?.server !== server) return undefined;
    const wrong = isMoving ? undefined : this.checkLease(now);
    if (wrong !== undefined) return wrong;
    for (const process of well) {
      const waiting = [...record.waiting].filter((call) => call.lock.process === process).length;
      const stopped = (now.stopped.get(process) ?? 0) - (last.stopped.get(process) ?? 0);
      const old = [...now.entries].filter(
        (entry) => entry.startsWith(process.id) && last.entries.has(entry) && !restored.has(entry),
      );
      // An entry is for at least one call, and a call has at most one.
      if (old.length > waiting + stopped) {
        return `${process.name} has ${old.length} entries in the queue of ${this.state}, but ${waiting} calls that wait`;
      }
      if (record.waiting.size === 0 || record.freeSince > last.at || record.keptUntil > last.at) continue;
      for (const grant of now.grants) {
        const isNew = last.grants.every(({ token }) => token !== grant.token);
        if (grant.holder !== process.id || isNew || restored.has(grant.token)) continue;
        if ([...record.holding].some((call) => isOf(grant, call))) continue;
        return `${process.name} keeps ${this.state} from others, but no call of it has the lock`;
      }
    }
    return undefined;
  }

  private read(server: Server): Look {
    const { data, time, world } = server;
    const text = data.text(this.state, time) ?? '';
    const grants = text.slice(17).split(';').slice(0, -1);
    return {
      at: world.now,
      server,
      grants: grants.map((grant) => grantOf(grant, time)).filter(({ ends }) => ends > 0),
      entries: new Set(data.entriesOf(`${this.state}:queue`, time).map(({ member }) => member)),
      stopped: new Map(this.record.stopped),
    };
  }
}

/** Reads a grant as state.lua describes it. */
function grantOf(text: string, time: number): Grant {
  return {
    ends: Number(text.slice(0, 13)) - time,
    token: Number(text.slice(13, 29)),
    holder: text.slice(29, 61),
    entries: text.slice(61).split(','),
    isExclusive: text.endsWith(':1'),
  };
}

/** Whether the summary of a state, if scripts would trust it, is what summary.lua says. */
function hasTrueSummary(state: string): boolean {
  if (state[78] !== '#') return true;
  const [summary, ...all] = state.slice(17).split(';').slice(0, -1);
  const [, length, ...figures] = summary.slice(62).split(':').map(Number);
  if (length !== state.lastIndexOf(';') + 1) return true;
  const grants = all.filter((grant) => Number(grant.slice(0, 13)) > 0);
  const limits = grants.filter((grant) => grant[29] !== '!').map((grant) => Number(grant.split(':').at(-1)));
  const limit = Math.min(...limits);
  const tokens = all.map((grant) => grant.slice(13, 29));
  const counted = [
    grants.length,
    all.length - grants.length,
    limit,
    limits.filter((each) => each === limit).length,
  ];
  return figures.join() === counted.join() && tokens.join() === [...tokens].sort().join();
}

/** Whether a call has the lock by this grant. An exclusive one serves any calls of its process, one after another. */
export function isOf({ holder, token, isExclusive }: Grant, { lock, token: own }: Call): boolean {
  return holder === lock.process.id && (isExclusive || token === own);
}
