import * as fc from 'fast-check';
import { readReport } from '../../libs/lock/src/stores/redis/core/reply-parser';
import { processNamed, type Said, ScriptBench } from '../support/script-bench';
import { type SharedServer, sharedRedis } from '../support/servers/shared-server';
import { LockModel } from './redis-lock.model';

const PROCESSES = ['one', 'two', 'three', 'dead'].map(processNamed);
const LEASES = [100, 250];

interface Entry {
  readonly process: string;
  readonly id: number;
  /** id:count:lease:limit */
  readonly text: string;
  ticket: string;
}

interface Grant {
  readonly process: string;
  readonly token: string;
  /** id:count:lease:limit of each entry. */
  readonly entries: string;
}

/** One step. Numbers choose among the existing entries and grants, the latest first. */
const sync = fc.record({
  do: fc.constant('sync' as const),
  process: fc.constantFrom(...PROCESSES),
  /** How many new entries. */
  asks: fc.constantFrom(0, 0, 1, 1, 1, 2),
  count: fc.constantFrom(1, 1, 5),
  lease: fc.constantFrom(...LEASES),
  ttl: fc.constantFrom(60, 100),
  limit: fc.constantFrom(1, 1, 1, 2, 3, 1_000),
  tries: fc.constantFrom(false, false, false, true),
  /** Whether it sends all its entries, as after a reconnect. */
  again: fc.constantFrom(false, false, false, false, false, true),
  releases: fc.constantFrom(undefined, undefined, undefined, 0, 0, 1),
  closed: fc.constantFrom(0, 0, 0, 40),
  cancels: fc.constantFrom(undefined, undefined, undefined, undefined, undefined, 0, 2, 5),
  /** Whether the server has just started. */
  young: fc.constantFrom(false, false, false, false, false, true),
});
const extend = fc.record({
  do: fc.constant('extend' as const),
  which: fc.nat(3),
  lease: fc.constantFrom(...LEASES),
});
const forceRelease = fc.record({
  do: fc.constant('force release' as const),
  process: fc.constantFrom(...PROCESSES.slice(0, -1)),
});
const repeat = fc.record({ do: fc.constant('repeat' as const), which: fc.nat(30) });
const shiftClock = fc.record({
  do: fc.constant('shift clock' as const),
  by: fc.constantFrom(1, 10, 20, 60, 120, 300, -50, -400),
});
const dieOrLive = fc.record({
  do: fc.constant('die or live' as const),
  process: fc.constantFrom(...PROCESSES.slice(0, -1)),
});
const loseData = fc.record({ do: fc.constant('lose data' as const) });
const step = fc.oneof(
  { weight: 20, arbitrary: sync },
  { weight: 3, arbitrary: extend },
  { weight: 1, arbitrary: forceRelease },
  { weight: 3, arbitrary: repeat },
  { weight: 3, arbitrary: shiftClock },
  { weight: 1, arbitrary: dieOrLive },
  { weight: 1, arbitrary: loseData },
);
type Step = typeof step extends fc.Arbitrary<infer T> ? T : never;
type SyncStep = Extract<Step, { readonly do: 'sync' }>;

/** Runs steps on Redis and on the model, and compares both after each. */
class Play {
  readonly grants: Grant[] = [];
  private readonly model: LockModel;
  private readonly entries: Entry[] = [];
  /** All commands, so that they can be sent again. */
  private readonly commands: (() => Promise<void>)[] = [];
  /** The grants in force, and when they end, by token: neither released nor taken away. */
  private readonly held = new Map<string, { readonly limit: number; readonly ends: number }>();
  /** Whether a lost grant was reclaimed. After that, old and new grants can be in force together. */
  private isReclaimed = false;
  private highestToken = 0;
  /** How far the clock can go back. After data loss, only the clock makes tokens rise. */
  private earliest = 0;

  constructor(private readonly bench: ScriptBench) {
    this.model = new LockModel(bench.keys[0]);
  }

  async run(steps: readonly Step[]): Promise<void> {
    await this.bench.reset();
    this.setClock(this.model.clock);
    for (const process of PROCESSES.slice(0, -1)) await this.dieOrLive(process);
    for (const one of steps) await this.take(one);
  }

  private take(one: Step): Promise<void> | undefined {
    switch (one.do) {
      case 'sync':
        return this.sync(one);
      case 'extend':
        return this.extend(recent(this.grants, one.which), one.lease);
      case 'force release':
        return this.send(async () => {
          this.held.clear();
          await this.compare(one.process, (scripts) => scripts.forceRelease(one.process));
        });
      case 'repeat':
        return recent(this.commands, one.which)?.();
      case 'shift clock':
        return void this.setClock(Math.max(this.earliest, this.model.clock + one.by * 1_000));
      case 'die or live':
        return this.dieOrLive(one.process);
      case 'lose data':
        return this.loseData();
    }
  }

  private sync(one: SyncStep): Promise<void> {
    const released = one.releases === undefined ? undefined : recent(this.grants, one.releases);
    const process = released?.process ?? one.process;
    for (let asked = 0; asked < one.asks; asked += 1) {
      const id = this.entries.length + 1;
      this.entries.push({
        process,
        id,
        text: `${id}:${one.limit === 1 ? one.count : 1}:${one.lease}:${one.limit}`,
        ticket: '0',
      });
    }
    const ours = this.entries.filter((entry) => entry.process === process);
    const told = one.again ? ours : ours.slice(ours.length - one.asks);
    const cancelled = one.cancels === undefined ? undefined : recent(ours, one.cancels);
    const said: Said = {
      // Only one entry can try.
      tries: one.tries && told.length === 1,
      entries: told.map(({ text, ticket }) => `${text}:${ticket}`).join(','),
      ...(released && { releases: `${released.token}:${one.closed}` }),
      ...(cancelled && { cancels: cancelled.text }),
      ...((one.young || told.some(({ ticket }) => ticket !== '0')) && { ttl: one.ttl }),
      ...(one.young && { startedAt: this.model.clock - 30_000 }),
    };
    return this.send(async () => {
      if (released !== undefined) this.held.delete(released.token);
      await this.compare(process, (scripts) => scripts.sync(process, said));
    });
  }

  private extend(grant: Grant | undefined, lease: number): Promise<void> | undefined {
    if (grant === undefined) return undefined;
    const { process, token, entries } = grant;
    return this.send(async () => {
      const reply = await this.compare(process, (scripts) => scripts.extend(process, token, lease, entries));
      // Redis had lost it, and perhaps others. The simulator tests which of them come back.
      this.isReclaimed ||= reply.startsWith('E+');
      if (reply.startsWith('E')) this.hold(grant, Number(reply.slice(15)));
    });
  }

  private async dieOrLive(process: string): Promise<void> {
    const { bench, model } = this;
    if (model.living.delete(process)) return void (await bench.leave(process));
    model.living.add(process);
    await bench.listen(process);
  }

  private async loseData(): Promise<void> {
    const tickets = this.entries.map(({ ticket }) => Number(ticket));
    this.earliest = Math.max(this.model.clock, this.highestToken, ...tickets) + 5_000;
    this.setClock(this.earliest);
    this.model.forget();
    await this.bench.redis.del(...this.bench.keys);
    this.held.clear();
  }

  private setClock(micros: number): void {
    this.model.clock = this.bench.clock = micros;
    // An expired lease stays expired, even if the clock goes back.
    for (const [token, { ends }] of this.held) if (this.model.now >= ends) this.held.delete(token);
  }

  private async send(command: () => Promise<void>): Promise<void> {
    this.commands.push(command);
    await command();
  }

  /** Runs a script on both, and compares replies, messages and keys. */
  private async compare(
    process: string,
    script: (scripts: ScriptBench | LockModel) => string | Promise<string>,
  ): Promise<string> {
    const { bench, model } = this;
    const expected = script(model);
    const reply = await script(bench);
    const [messages, state, queue] = await Promise.all([
      bench.messages(),
      bench.redis.get(bench.keys[0]),
      bench.queue(),
    ]);
    expect({ reply, messages, state, queue }).toEqual({
      reply: expected,
      messages: model.sent.splice(0),
      state: model.state,
      queue: model.queue,
    });
    const { highestToken } = this;
    this.hear(process, reply, highestToken);
    for (const message of messages) this.hear(message.slice(0, 32), message.slice(33), highestToken);
    return reply;
  }

  private hear(process: string, text: string, lastToken: number): void {
    if (!/^[GQ]/.test(text)) return;
    const { grants, tickets } = readReport(text);
    for (const [id, ticket] of tickets) {
      const entry = this.entries[id - 1];
      if (entry !== undefined) entry.ticket = ticket;
    }
    for (const { token, text: entries, count, ends } of grants) {
      let grant = this.grants.find((known) => known.token === token && known.process === process);
      if (grant === undefined) {
        expect(Number(token)).toBeGreaterThan(lastToken);
        this.highestToken = Math.max(this.highestToken, Number(token) + count - 1);
        this.grants.push((grant = { process, token, entries }));
      }
      this.hold(grant, ends);
    }
  }

  /** Independent of the model: there are never more grants than each of them accepts. */
  private hold({ token, entries }: Grant, ends: number): void {
    if (this.isReclaimed) return;
    this.held.set(token, { limit: Number(entries.split(':').at(-1)), ends });
    expect(this.held.size).toBeLessThanOrEqual(
      Math.min(...[...this.held.values()].map(({ limit }) => limit)),
    );
  }
}

describe('the scripts of the Redis lock, against a model', () => {
  let server: SharedServer;
  let bench: ScriptBench;

  beforeAll(async () => {
    server = await sharedRedis();
    const key = `{model ${process.pid}}`;
    bench = new ScriptBench(server.url, [key, `${key}:queue`]);
  });
  afterAll(async () => {
    await bench.reset();
    bench.close();
    await server.stop();
  });

  it('do the same as the model, in any order, repeated, with a jumping clock', async () => {
    let [runs, grants] = [0, 0];
    const steps = fc.array(step, { minLength: 60, maxLength: 100, size: 'max' });
    await fc.assert(
      fc.property(steps, async (sequence) => {
        const play = new Play(bench);
        await play.run(sequence);
        runs += 1;
        grants += play.grants.length;
      }),
      // Shrinking a sequence against Redis can take longer than the test of a mutant may.
      { seed: 1, numRuns: 100, endOnFailure: true, timeout: 10_000, interruptAfterTimeLimit: 60_000 },
    );
    // Fewer steps would prove little. A slow machine has time for fewer sequences.
    expect(grants / runs).toBeGreaterThan(4);
  }, 120_000);
});

/** Counts from the last one, because recent steps matter most. */
function recent<T>(items: readonly T[], back: number): T | undefined {
  return items[items.length - 1 - (back % Math.max(1, items.length))];
}
