import type { FaultPlan } from './plan';
import type { Process } from './process';
import { RedisData } from './redis-data';
import type { Server, Slot } from './server';
import type { Simulation } from './simulation';

interface Fault {
  /** One line for the story of the run. */
  describe(fault: FaultPlan): string;
  happen(simulation: Simulation, fault: FaultPlan): void;
  /** Whether it needs a Cluster, or a single server. Undefined for both. */
  readonly inCluster?: boolean;
}

/** Dead processes with queued entries. There are more than one script may remove. */
const CROWD = 40;

/** Milliseconds until a process notices that its network is broken. */
const LONGEST_NOTICE = 100;

/** Milliseconds that a process has for its last commands when it shuts down. */
const LONGEST_GOODBYE = 200;

/** Longer than any lease (milliseconds). */
const LONG_SILENCE = 4_500;

/** Milliseconds until a process notices a dead connection on which it sends nothing. */
const KEEP_ALIVE = 5_000;

const KINDS = {
  cut: {
    describe: ({ who, isHard, duration }) =>
      `the connections of process ${who} are cut${isHard ? `, what it sent last arrives after` : ' for'} ${duration} ms`,
    happen: ({ processes }, { who, isHard, duration }) => {
      const process = find(processes, who);
      process.troubled(duration);
      if (!isHard) process.offlineUntil = process.world.now + duration;
      for (const connection of process.connections) {
        if (isHard) connection.cutLate(Math.min(duration / 2, LONGEST_NOTICE), duration);
        else connection.cut();
      }
    },
  },
  stale: {
    describe: ({ who, isHard, duration }) =>
      `the connections of process ${who} die ${resets(duration) ? 'with a reset at the next write' : 'in silence'}` +
      (isHard ? ', but its commands still arrive' : ''),
    happen: ({ processes }, { who, isHard, duration }) => {
      const process = find(processes, who);
      process.troubled(KEEP_ALIVE);
      for (const connection of process.connections) connection.goStale(resets(duration), isHard, KEEP_ALIVE);
    },
  },
  'slow answers': {
    describe: ({ who, isHard, duration }) =>
      `process ${who} gets its ${isHard ? 'messages' : 'answers'} ${duration} ms later`,
    happen: ({ processes }, { who, isHard, duration }) => {
      const process = find(processes, who);
      process.troubled(duration);
      process.connections.at(isHard ? -1 : 0)?.slow(duration);
    },
  },
  'slow, then silent': {
    describe: ({ who }) =>
      `the next grant or renewal of process ${who} comes late, then the network is silent, but its method works on`,
    happen: ({ processes }, { who, duration }) => {
      const process = find(processes, who);
      const { connections, world } = process;
      const late = 100 + (duration % 200);
      const snap = (): void => {
        process.troubled(late + LONG_SILENCE);
        process.worksUntil = world.now + late + LONG_SILENCE;
        for (const connection of connections) {
          connection.trap = undefined;
          connection.slow(late);
          connection.hold(late + LONG_SILENCE);
        }
      };
      for (const connection of connections) connection.trap = snap;
    },
  },
  silence: {
    describe: ({ who, duration }) => `the network of process ${who} is silent for ${duration} ms`,
    happen: ({ processes }, { who, duration }) => {
      const process = find(processes, who);
      process.troubled(duration);
      for (const connection of process.connections) connection.hold(duration);
    },
  },
  pause: {
    describe: ({ who, duration }) => `process ${who} is paused for ${duration} ms`,
    happen: ({ processes }, { who, duration }) => find(processes, who).pause(duration),
  },
  kill: {
    describe: ({ who, isHard, duration }) =>
      `process ${who} dies${isHard ? `, and the server notices ${duration} ms later` : ''}; another one starts`,
    happen: (simulation, { who, isHard, duration }) => {
      const process = find(simulation.processes, who);
      process.die(isHard ? duration : 0);
      simulation.addProcess(process);
    },
  },
  'shut down': {
    describe: ({ who }) => `process ${who} shuts down, and takes the lock from its calls; another one starts`,
    happen: (simulation, { who }) => {
      const process = find(simulation.processes, who);
      process.arrive(() => process.close());
      simulation.addProcess(process);
      simulation.world.after(LONGEST_GOODBYE, () => process.die(0));
    },
  },
  'pause server': {
    describe: ({ duration }) => `a server is paused for ${duration} ms`,
    happen: (simulation, { who, duration }) => {
      const server = serverOf(simulation, who);
      server.pausedUntil = Math.max(server.pausedUntil, simulation.world.now + duration);
      simulation.troubleAll(duration);
    },
  },
  restart: {
    describe: ({ isHard, duration }) =>
      `a server restarts ${isHard ? 'without' : 'with'} its data, after ${duration} ms`,
    happen: (simulation, fault) => restart(simulation, fault, 0),
  },
  'clock set right': {
    describe: ({ isHard, duration }) =>
      `a server restarts ${isHard ? 'without' : 'with'} its data after ${duration} ms, nine hours ahead, and its clock is then set right`,
    happen: (simulation, fault) => restart(simulation, fault, 9 * 3_600_000),
  },
  'flush data': {
    describe: () => 'an operator sends FLUSHALL',
    happen: (simulation, { who }) => {
      const server = serverOf(simulation, who);
      server.data.clear();
      simulation.troubleAll(0);
      simulation.checks.lostData('flush', server);
    },
  },
  'flush scripts': {
    describe: () => 'an operator sends SCRIPT FLUSH',
    happen: (simulation, { who }) => {
      serverOf(simulation, who).knowsScripts = false;
      simulation.troubleAll(0);
    },
  },
  'fail over': {
    describe: ({ duration }) => `a replica that lacks the last ${duration} ms becomes master`,
    happen: (simulation, { who, duration }) => {
      const server = serverOf(simulation, who);
      const { world, checks, slots } = simulation;
      const isMoving = (): boolean => [...slots.values()].some(({ target }) => target !== undefined);
      if (server.replica !== undefined || isMoving()) return;
      server.replica = { data: server.data.copy(), since: world.now };
      simulation.troubleAll(duration);
      world.after(duration, () => {
        const { replica } = server;
        if (replica === undefined) return;
        server.replica = undefined;
        // The keys of a moving slot would be on two servers.
        if (!server.isUp || isMoving()) return;
        server.stop();
        for (const [lock, { owner }] of slots)
          if (owner !== server) replica.data.delete(lock, `${lock}:queue`);
        server.start(replica.data);
        // A replica has run for long, so processes don't expect data loss.
        server.startedAt = -1_000_000;
        checks.lostData('fail-over', server, replica.since);
        simulation.troubleAll(0);
      });
    },
  },
  'move slot': {
    inCluster: true,
    describe: ({ lock, duration }) => `the slot of ${lock} moves, in ${duration} ms`,
    happen: ({ world, slots, servers, checks, orphaned }, { lock, duration }) => {
      const slot = slots.get(lock);
      if (slot === undefined || slot.target !== undefined) return;
      const source = slot.owner;
      const target = servers[(servers.indexOf(source) + 1) % servers.length];
      slot.target = target;
      checks.troubled(lock);
      const move = (key: string): void => {
        if (!source.data.move(key, target.data, source.time)) checks.fail(`MIGRATE says BUSYKEY for ${key}`);
      };
      world.after(duration / 3, () => move(lock));
      world.after((2 * duration) / 3, () => {
        move(`${lock}:queue`);
        const has = (key: string): boolean => target.data.has(key, target.time);
        if (has(`${lock}:queue`) && !has(lock)) orphaned.add(lock);
      });
      world.after(duration, () => {
        // New keys may have been written meanwhile.
        for (const key of [lock, `${lock}:queue`]) move(key);
        settle(slot, target);
        for (const channel of source.channels) {
          if (channel.startsWith(`${lock}:`)) source.forgetChannel(channel, true);
        }
        checks.troubled(lock);
      });
    },
  },
  'release by force': {
    describe: ({ lock }) => `an operator takes ${lock} from its holder`,
    happen: (simulation, { who, lock }) => {
      const process = find(simulation.processes, who);
      process.arrive(() => process.forceRelease(lock));
    },
  },
  'forget subscription': {
    describe: ({ who }) => `the server forgets the subscriptions of process ${who}`,
    happen: ({ processes, servers }, { who }) => {
      const process = find(processes, who);
      process.isUnheard = true;
      for (const server of servers) {
        for (const channel of server.channels) {
          if (channel.endsWith(process.id)) server.forgetChannel(channel, false);
        }
      }
    },
  },
  crowd: {
    describe: ({ lock }) => `${CROWD} dead processes are in the queue of ${lock}`,
    happen: ({ slots, servers, checks }, { lock, duration }) => {
      const server = slots.get(lock)?.owner ?? servers[0];
      if (!server.isUp) return;
      checks.troubled(lock);
      for (let at = 0; at < CROWD; at += 1) {
        const id = `${String(at).padStart(12, 'dead')}${String(Math.floor(duration)).padStart(19, '0')}7`;
        const request = `${id}W${at + 1}:1:500:1:0`;
        server.run(undefined, 'sync', { state: lock, queue: `${lock}:queue` }, [request, 'Snobody:']);
      }
    },
  },
  'full memory': {
    describe: ({ duration }) => `a server has no free memory for ${duration} ms`,
    happen: (simulation, { who, duration }) => {
      const server = serverOf(simulation, who);
      server.data.memoryIsFull = true;
      simulation.troubleAll(duration);
      simulation.world.after(duration, () => (server.data.memoryIsFull = false));
    },
  },
} satisfies Record<string, Fault>;

export type FaultKind = keyof typeof KINDS;

export const FAULTS: Readonly<Record<FaultKind, Fault>> = KINDS;

/**
 * The server is down for the fault's duration. Then its clock is `ahead` by these milliseconds, for as long again at most.
 * After data loss, a new process asks for a lock before the holders have reconnected.
 */
function restart(simulation: Simulation, { who, isHard, duration, lock }: FaultPlan, ahead: number): void {
  const { world, checks } = simulation;
  const server = serverOf(simulation, who);
  if (!server.isUp) return;
  server.stop();
  simulation.troubleAll(duration);
  world.after(duration, () => {
    server.start(isHard ? new RedisData() : server.data, { ahead, until: world.now + duration });
    if (isHard) simulation.addNewcomer(lock);
    simulation.troubleAll(0);
    if (isHard) checks.lostData('restart', server);
  });
}

/** A stale connection has no duration, so that number chooses between its two variants. */
function resets(duration: number): boolean {
  return Math.round(duration) % 2 === 0;
}

function settle(slot: Slot, target: Server): void {
  slot.owner = target;
  slot.target = undefined;
}

function find(processes: readonly Process[], number: number): Process {
  return processes.findLast((process) => process.place === number) as Process;
}

function serverOf({ servers }: Simulation, who: number): Server {
  return servers[who % servers.length];
}
