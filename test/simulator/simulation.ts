import { Checks } from './checks';
import { FAULTS } from './faults';
import { INSPECTION_PAUSE } from './inspection';
import type { Scripts } from './lua';
import { type CallPlan, type Plan, SPAN } from './plan';
import { Process, type Classes } from './process';
import { Server, type Slot } from './server';
import { World } from './world';

/** The code under test. */
export interface Subject extends Classes {
  readonly scripts: Scripts;
}

export interface Figures {
  readonly calls: number;
  readonly grants: number;
  readonly retries: number;
  readonly commands: number;
  readonly excused: number;
}

/** Longer than any call waits for a lock or holds it. */
const LONGEST_END = 120_000;

/** How long the queues are checked after the last call began. */
const LONGEST_WAIT = 20_000;

/** One run of a plan, until all calls have ended and Redis has forgotten them. */
export class Simulation {
  readonly world: World;
  readonly slots = new Map<string, Slot>();
  readonly servers: Server[] = [];
  readonly processes: Process[] = [];
  readonly checks: Checks;
  /** Locks whose state was lost in the middle of a move, but not their queue. It stays until a call has to wait, or expires. */
  readonly orphaned = new Set<string>();

  constructor(
    private readonly subject: Subject,
    private readonly plan: Plan,
    tell?: (text: string) => void,
  ) {
    const { settings, calls } = plan;
    this.world = new World(settings.seed);
    if (tell !== undefined)
      this.world.tell = (text) => tell(`${this.world.now.toFixed(3).padStart(10)}  ${text}`);
    this.checks = new Checks(this.world, settings, this.processes, this.servers, this.slots);
    for (let at = 1; at <= (settings.isCluster ? 3 : 1); at += 1) {
      this.servers.push(
        new Server(`server-${at}`, this.world, subject.scripts, this.slots, settings.scripts),
      );
    }
    if (settings.isCluster) {
      for (const { lock } of calls) {
        this.slots.set(lock, { owner: this.servers[this.slots.size % 3], target: undefined });
      }
    }
    for (let place = 1; place <= settings.processes; place += 1) this.addProcess(undefined, place);
  }

  /** @throws {BrokenPromise} */
  run(): Figures {
    const { world, plan, checks } = this;
    // Calls of one process at one moment come in one turn of its event loop.
    const turns = new Map<string, CallPlan[]>();
    for (const call of plan.calls) {
      const turn = `${call.at} ${call.process}`;
      turns.set(turn, [...(turns.get(turn) ?? []), call]);
    }
    for (const calls of turns.values()) world.at(calls[0].at, () => this.call(calls));
    for (const fault of plan.faults) {
      world.at(fault.at, () => {
        world.tell?.(`FAULT: ${FAULTS[fault.kind].describe(fault)}`);
        FAULTS[fault.kind].happen(this, fault);
      });
    }
    for (let at = 0; at < SPAN + LONGEST_WAIT; at += INSPECTION_PAUSE) world.at(at, () => checks.inspect());
    while (world.step(SPAN + LONGEST_END));
    // Dead processes may have left entries, which the next call removes.
    const locks = new Set(plan.calls.map(({ lock }) => lock));
    world.tell?.('the last calls');
    for (const { connections } of this.processes) for (const each of connections) each.trap = undefined;
    for (const lock of locks) this.call([lastCall(lock)]);
    while (world.step(world.now + LONGEST_END));
    checks.finish(plan.faults.length > 0);
    for (const lock of locks) this.checkLeftovers(lock);
    return {
      calls: checks.calls,
      grants: checks.grants,
      retries: checks.retries,
      commands: this.servers.reduce((sum, { commands }) => sum + commands, 0),
      excused: checks.excused,
    };
  }

  addProcess(replaced: Process | undefined, place = replaced?.place ?? 1): void {
    const { world, plan, checks, servers, slots, subject } = this;
    const number = this.processes.length + 1;
    const process = new Process(place, number, world, plan.settings, checks, servers, slots, subject);
    // A new start does not end trouble that all processes have.
    if (replaced !== undefined) process.troubledAt = replaced.troubledAt;
    this.processes.push(process);
  }

  /** A further process starts, and makes one call like the first that was planned for this lock. */
  addNewcomer(lock: string): void {
    const call = this.plan.calls.find((each) => each.lock === lock);
    if (call === undefined) return;
    const place = this.processes.length + 1;
    this.addProcess(undefined, place);
    this.call([{ ...call, process: place, again: 0 }]);
  }

  /** All processes have trouble. */
  troubleAll(duration: number): void {
    for (const process of this.processes) process.troubled(duration);
  }

  private call(plans: readonly CallPlan[]): void {
    const process = this.processes.findLast(({ place }) => place === plans[0].process) as Process;
    process.arrive(() => {
      for (const plan of plans) process.ask(plan);
    });
  }

  private checkLeftovers(lock: string): void {
    for (const { data, time, name } of this.servers) {
      if (data.has(`${lock}:queue`, time) && !this.orphaned.has(lock))
        this.checks.fail(`${name} still has a queue for ${lock}`);
      const state = data.text(lock, time);
      if (state !== undefined && state.length > 16) this.checks.fail(`${name} still has the state ${state}`);
    }
  }
}

function lastCall(lock: string): CallPlan {
  return {
    at: 0,
    process: 1,
    lock,
    waits: true,
    ttl: 1_000,
    holdAtLeast: 0,
    limit: 1,
    waitTime: 30_000,
    hold: 0,
    extend: 0,
    again: 0,
  };
}
