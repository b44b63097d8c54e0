import { CommandError, type Reply, type Scripts } from './lua';
import type { Settings } from './plan';
import { RedisData } from './redis-data';
import { Gate, type World } from './world';

/** The time at the start, in milliseconds. It has 13 digits, as today. */
export const START_OF_TIME = 1_800_000_000_000;

/** When a token was given: it is the time of the server's clock, unless several were given at once. */
export function timeOf(token: number): number {
  return token / 1_000 - START_OF_TIME;
}

/** An error reply. On a Cluster, it can name another server. */
export class Refused extends Error {
  constructor(
    readonly code: 'MOVED' | 'ASK' | 'TRYAGAIN' | 'NOSCRIPT' | 'ERR',
    message: string,
  ) {
    super(`${code} ${message}`);
  }
}

/** The two keys of a lock, which share a slot. */
export interface LockKeys {
  readonly state: string;
  readonly queue: string;
}

/** Which server of a Cluster has a lock. */
export interface Slot {
  owner: Server;
  /** The server to which its keys are moving. */
  target: Server | undefined;
}

/** Callbacks of a connection for its client. */
export interface ConnectionOwner {
  /** Runs something in the client, now or when it is not paused any more. */
  arrive(run: () => void): void;
  received(message: string): void;
  /** The server has ended a subscription, because the slot has moved. */
  unsubscribed(channel: string): void;
  closed(connection: Connection): void;
}

/**
 * One socket between a process and a server. Both directions keep their order. One side can think that it is open when the
 * other has closed it. Data that is on its way to a client still arrives after that.
 */
export class Connection {
  isOpen = true;
  isServed = true;
  lastWriteAt = 0;
  /** Runs when the server sends a grant or a renewal. */
  trap: (() => void) | undefined;
  /** Set if it is dead, and the client doesn't know. */
  private stale: { readonly resets: boolean } | undefined;
  private readonly gate: Gate;
  private heldUntil = 0;
  private sentUntil = 0;
  private repliedUntil = 0;

  constructor(
    private readonly world: World,
    readonly server: Server,
    private readonly owner: ConnectionOwner,
    private readonly latency: (place: number) => number,
    readonly id: number,
  ) {
    this.gate = new Gate(world, () => Math.max(server.pausedUntil, this.heldUntil));
  }

  /** Runs a command on the server, and delivers its reply. */
  request<T>(work: () => T, answered: (outcome: T) => void): void {
    if (!this.isOpen) return;
    this.sentUntil = Math.max(this.sentUntil, this.world.now + this.latency(2 * this.id));
    const serve = (): void => {
      if (this.stale?.resets === true) this.tell(() => this.owner.closed(this));
      if (!this.isServed || !this.server.isUp) return;
      const outcome = work();
      this.snap(outcome);
      this.reply(() => answered(outcome));
    };
    this.world.at(this.sentUntil, () => this.gate.pass(serve));
  }

  /** Sends something to the client. */
  reply(run: () => void): void {
    if (this.stale === undefined) this.tell(run);
  }

  publish(message: string): void {
    this.snap(message);
    this.reply(() => this.owner.received(message));
  }

  endSubscription(channel: string): void {
    this.reply(() => this.owner.unsubscribed(channel));
  }

  /** The network holds back all data of the client. */
  hold(duration: number): void {
    this.heldUntil = Math.max(this.heldUntil, this.world.now + duration);
  }

  /** Delays all data that the server sends from now on. */
  slow(duration: number): void {
    this.repliedUntil = Math.max(this.repliedUntil, this.world.now + duration);
  }

  /** The client closes it. The server may still run commands that it has received, and notice later. */
  close(serverNotices = 0): void {
    this.isOpen = false;
    this.world.after(serverNotices, () => this.server.drop(this));
  }

  /** The server or the network breaks it, and the client notices at once. */
  cut(): void {
    if (this.isOpen) this.reply(() => this.owner.closed(this));
    this.server.drop(this);
  }

  /** The network breaks, and the client notices later. Its data still arrives, but late. */
  cutLate(notice: number, late: number): void {
    this.hold(late);
    this.world.after(notice, () => this.isOpen && this.reply(() => this.owner.closed(this)));
  }

  /**
   * The client hears nothing more. It notices that by a reset at its next write, or else by its keep-alive.
   *
   * @param delivers - whether the server still gets the client's commands
   */
  goStale(resets: boolean, delivers: boolean, keepAlive: number): void {
    this.stale = { resets };
    if (!delivers) this.server.drop(this);
    this.world.after(keepAlive, () => this.tell(() => this.owner.closed(this)));
  }

  private tell(run: () => void): void {
    this.repliedUntil = Math.max(this.repliedUntil, this.world.now + this.latency(2 * this.id + 1));
    this.world.at(this.repliedUntil, () => this.owner.arrive(run));
  }

  private snap(news: unknown): void {
    if (this.trap === undefined || typeof news !== 'string' || !/^[GE]/.test(news)) return;
    this.trap();
    this.trap = undefined;
  }
}

/** One Redis server: data, scripts, subscribers, and slots of a Cluster. */
export class Server {
  data = new RedisData();
  isUp = true;
  pausedUntil = 0;
  /** Changes with every start. */
  runId = 1;
  startedAt = -1_000_000;
  /** When a process last had to take it for just started, because its start lay in the future. */
  seemedNewAt = -Infinity;
  /** Milliseconds by which its clock was ahead at its start, and until when. */
  private wrongClock = { ahead: 0, until: 0 };
  knowsScripts = true;
  /** The data of a replica that fell behind, and when it did. */
  replica: { readonly data: RedisData; readonly since: number } | undefined;
  commands = 0;
  private readonly connections = new Set<Connection>();
  private readonly subscribers = new Map<string, Set<Connection>>();

  constructor(
    readonly name: string,
    readonly world: World,
    private readonly scripts: Scripts,
    private readonly slots: ReadonlyMap<string, Slot>,
    private readonly variant: Settings['scripts'] = 'shipped',
  ) {}

  /** Milliseconds of the server's clock. */
  get time(): number {
    return START_OF_TIME + this.world.now;
  }

  /** What INFO and TIME tell. The uptime has whole seconds, and is negative after the clock was set right. */
  handshake(): { readonly runId: number; readonly uptime: number; readonly time: number } {
    const { world, wrongClock, runId } = this;
    const ahead = world.now < wrongClock.until ? wrongClock.ahead : 0;
    const uptime = world.now - this.startedAt + (ahead - wrongClock.ahead);
    return { runId, uptime: Math.floor(uptime / 1_000) * 1_000, time: Math.floor(this.time + ahead) };
  }

  accept(connection: Connection): boolean {
    if (this.isUp) this.connections.add(connection);
    return this.isUp;
  }

  /** Forgets a connection and its subscriptions. */
  drop(connection: Connection): void {
    connection.isServed = false;
    this.connections.delete(connection);
    for (const each of this.subscribers.values()) each.delete(connection);
  }

  subscribe(connection: Connection, channel: string, state?: string, isAsking = false): Refused | undefined {
    const slot = state === undefined ? undefined : this.slots.get(state);
    if (slot !== undefined && slot.owner !== this && !(isAsking && slot.target === this)) {
      return new Refused('MOVED', `0 ${slot.owner.name}`);
    }
    const known = this.subscribers.get(channel);
    if (known === undefined) this.subscribers.set(channel, new Set([connection]));
    else known.add(connection);
    return undefined;
  }

  unsubscribe(connection: Connection, channel: string): void {
    this.subscribers.get(channel)?.delete(connection);
  }

  /** Runs EVALSHA, after ASKING if the client wants it. */
  run(
    connection: Connection | undefined,
    script: string,
    keys: LockKeys,
    args: readonly string[],
    isAsking = false,
  ): string | Refused {
    this.commands += 1;
    const names = script === 'extend' ? [keys.state] : [keys.state, keys.queue];
    const refused = this.redirect(keys.state, names, isAsking);
    if (refused !== undefined) return refused;
    if (!this.knowsScripts) return new Refused('NOSCRIPT', 'No matching script. Please use EVAL.');
    if (connection !== undefined) connection.lastWriteAt = this.world.now;
    // A lease by the wrong clock would last for hours, as the manual says. So the clock is right before the first script.
    this.wrongClock.until = 0;
    if (script === 'sync' && Number(args[5]) > this.time * 1_000) this.seemedNewAt = this.world.now;
    const time = this.time;
    const now = Math.floor(time);
    this.data.begin();
    const version = this.versionOf(script, args);
    try {
      return this.scripts.run(version, names, args, (command) => this.execute(command, now, time));
    } catch (error) {
      return new Refused('ERR', (error as Error).message);
    }
  }

  /** How many replicas have all writes of a connection. There is one replica. */
  replicas(connection: Connection): number {
    return this.replica !== undefined && connection.lastWriteAt >= this.replica.since ? 0 : 1;
  }

  stop(): void {
    this.isUp = false;
    for (const connection of [...this.connections]) connection.cut();
    this.subscribers.clear();
  }

  start(data: RedisData, wrongClock = { ahead: 0, until: 0 }): void {
    this.wrongClock = wrongClock;
    this.isUp = true;
    this.data = data;
    this.runId += 1;
    this.startedAt = this.world.now;
    this.knowsScripts = false;
  }

  /** Ends the subscriptions of a channel, with or without a message. */
  forgetChannel(channel: string, says: boolean): void {
    if (says)
      for (const connection of this.subscribers.get(channel) ?? []) connection.endSubscription(channel);
    this.subscribers.delete(channel);
  }

  get channels(): readonly string[] {
    return [...this.subscribers.keys()];
  }

  /** The script that the sending process has. */
  private versionOf(script: string, [first = '']: readonly string[]): string {
    if (this.variant === 'shipped') return script;
    const isReleased = this.variant === 'mixed' && /web-[02468]/.test(first);
    return `${script}, ${isReleased ? 'released' : 'early summary'}`;
  }

  /** As `getNodeByQuery` of Redis decides it. */
  private redirect(state: string, names: readonly string[], isAsking: boolean): Refused | undefined {
    const slot = this.slots.get(state);
    if (slot === undefined) return undefined;
    const present =
      slot.target === undefined ? 0 : names.filter((name) => this.data.has(name, this.time)).length;
    const isComplete = present === names.length;
    if (slot.owner === this) {
      if (slot.target === undefined || isComplete) return undefined;
      if (present > 0) return new Refused('TRYAGAIN', 'Multiple keys request during rehashing of slot');
      return new Refused('ASK', `0 ${slot.target.name}`);
    }
    if (slot.target !== this || !isAsking) return new Refused('MOVED', `0 ${slot.owner.name}`);
    if (names.length === 1 || isComplete) return undefined;
    return new Refused('TRYAGAIN', 'Multiple keys request during rehashing of slot');
  }

  private execute(command: readonly string[], now: number, time: number): Reply {
    const [name, channel = '', message = ''] = command;
    switch (name) {
      case 'TIME':
        return [String(Math.floor(time / 1_000)), String(Math.floor((time % 1_000) * 1_000))];
      case 'PUBLISH':
      case 'SPUBLISH':
        return this.publish(channel, message);
      case 'PUBSUB':
        if (channel !== 'NUMSUB' && channel !== 'SHARDNUMSUB') return new CommandError(`PUBSUB ${channel}`);
        return [message, String(this.subscribers.get(message)?.size ?? 0)];
      default:
        return this.data.execute(command, now);
    }
  }

  private publish(channel: string, message: string): number {
    const connections = this.subscribers.get(channel);
    if (connections === undefined) return 0;
    for (const connection of connections) connection.publish(message);
    return connections.size;
  }
}
