import type { RecentStart } from '../../libs/lock/src/stores/redis/core/lock-core.types';
import { RedisClock } from '../../libs/lock/src/stores/redis/core/redis-clock';
import type { RestartWatch } from '../../libs/lock/src/stores/redis/core/restart-watch';
import type {
  ScriptName,
  Server as KnownServer,
  ServerConnection,
} from '../../libs/lock/src/stores/redis/lock-route.types';
import { YOUTH } from './plan';
import type { Process } from './process';
import { Connection, type ConnectionOwner, type Server } from './server';

/** As in the real client (milliseconds). */
const LONGEST_SILENCE = 2_000;
const SUSPECT_SILENCE = 250;
const REPLICATION_TIMEOUT = 500;
const SHORTEST_PAUSE = 20;
const LONGEST_PAUSE = 1_000;

/** An open connection to a server. With RESP2, it has a second socket for messages. */
class Session implements ServerConnection {
  readonly clock = new RedisClock();
  readonly isSharded = true;
  isSuspect = false;
  hasAnswered = false;
  private readonly known = new Set<ScriptName>();
  private outstanding = 0;
  private heardAt = 0;
  private isWatched = false;
  private isCounting = false;
  private readonly uncounted: ((replicas: number) => void)[] = [];

  constructor(
    readonly link: Link,
    readonly commands: Connection,
    readonly inbox: Connection,
  ) {}

  get isOpen(): boolean {
    return this.commands.isOpen && this.inbox.isOpen;
  }

  run(
    script: ScriptName,
    keys: readonly string[],
    args: readonly string[],
    isAsking: boolean,
    answered: (reply: string | Error) => void,
  ): void {
    const { link, commands, known } = this;
    const { server, process } = link;
    const { checks, name, world } = process;
    const [state = '', queue = ''] = keys;
    const bringsText = !known.has(script);
    known.add(script);
    world.tell?.(`${name} sends ${script} ${state} ${args.join(' ')}`);
    checks.told(process, state, script, args);
    this.request(
      () => {
        if (bringsText) server.knowsScripts = true;
        const outcome = server.run(commands, script, { state, queue }, args, isAsking);
        if (typeof outcome === 'string') checks.arrived(process, state);
        return outcome;
      },
      (outcome) => {
        world.tell?.(`${name} hears ${state} ${String(outcome)}`);
        if (typeof outcome === 'string') checks.answered(state, args);
        else process.troubled();
        this.hasAnswered = true;
        answered(outcome);
      },
    );
  }

  forget(script: ScriptName): void {
    this.known.delete(script);
  }

  countReplicas(_wanted: number, answered: (replicas: number) => void): void {
    this.uncounted.push(answered);
    if (!this.isCounting) this.count();
  }

  subscribe(channel: string, isAsking: boolean, answered: (reply: unknown) => void): void {
    const state = channel.slice(0, channel.indexOf(':inbox:'));
    this.inbox.request(() => this.link.server.subscribe(this.inbox, channel, state, isAsking), answered);
  }

  unsubscribe(channel: string): void {
    this.inbox.request(
      () => this.link.server.unsubscribe(this.inbox, channel),
      () => undefined,
    );
  }

  request<T>(work: () => T, answered: (outcome: T) => void): void {
    const { process } = this.link;
    if (this.outstanding === 0) this.heardAt = process.now;
    this.outstanding += 1;
    this.watch();
    this.commands.request(work, (outcome) => {
      this.outstanding -= 1;
      this.isSuspect = false;
      this.heardAt = process.now;
      answered(outcome);
    });
  }

  /** One `WAIT` at a time. While the replica is behind, it blocks the connection until its timeout. */
  private count(): void {
    const { link, commands } = this;
    const waiting = this.uncounted.splice(0);
    this.isCounting = waiting.length > 0;
    if (!this.isCounting) return;
    const wait = (): number => {
      if (link.server.replicas(commands) > 0) return 1;
      commands.hold(REPLICATION_TIMEOUT);
      commands.slow(REPLICATION_TIMEOUT);
      link.process.troubled(REPLICATION_TIMEOUT);
      return 0;
    };
    this.request(wait, (replicas) => {
      for (const each of waiting) each(replicas);
      this.count();
    });
  }

  /** Closes the connection if the server is silent and owes an answer, because a half-open connection emits no error. */
  private watch(): void {
    if (this.isWatched) return;
    this.isWatched = true;
    const { process } = this.link;
    process.after(Math.min(SUSPECT_SILENCE, this.heardAt + this.limit - process.now), () => {
      this.isWatched = false;
      if (this.outstanding === 0 || !this.isOpen) return;
      // This process may have been paused, so it first reads all data that has arrived.
      if (process.now - this.heardAt >= this.limit) process.after(1, () => this.endIfSilent());
      else this.watch();
    });
  }

  private endIfSilent(): void {
    const silence = this.link.process.now - this.heardAt;
    if (this.outstanding === 0 || !this.isOpen) return;
    if (silence >= LONGEST_SILENCE) return this.link.end(this, new Error('Redis was silent'));
    if (silence >= this.limit) {
      this.isSuspect = true;
      this.link.suspected(this);
    }
    this.watch();
  }

  private get limit(): number {
    return this.isSuspect ? LONGEST_SILENCE : SUSPECT_SILENCE + (this.isCounting ? REPLICATION_TIMEOUT : 0);
  }
}

/** Keeps a process connected to one server. */
export class Link implements ConnectionOwner, KnownServer {
  connection: Session | undefined;
  lastError: Error | undefined;
  private opening: Session | undefined;
  private previous: readonly Connection[] = [];
  private failures = 0;
  private isReplacement = false;
  private readonly restarts: RestartWatch;

  constructor(
    readonly process: Process,
    readonly server: Server,
  ) {
    this.restarts = new process.classes.RestartWatch(process.settings.afterRestart, YOUTH);
  }

  get connections(): readonly Connection[] {
    const sessions = [this.connection, this.opening].filter((session) => session !== undefined);
    return [...new Set(sessions.flatMap(({ commands, inbox }) => [commands, inbox]))];
  }

  /** Opens a second connection, which replaces the first if the server answers there sooner. */
  suspected(session: Session): void {
    if (session === this.connection && (!this.isReplacement || session.hasAnswered)) this.connect();
  }

  connect(): void {
    if (this.opening !== undefined) return;
    const { process, server } = this;
    const commands = process.connection(this);
    const inbox = process.settings.resp === 3 ? commands : process.connection(this);
    const session = new Session(this, commands, inbox);
    this.opening = session;
    const isOffline = process.offlineUntil > server.world.now;
    if (isOffline || !server.accept(commands) || !server.accept(inbox)) {
      this.end(session, new Error('connection refused'));
      return;
    }
    const askedAt = process.now;
    const ready = [commands, inbox].map(() => false);
    const isReady = (which: number): void => {
      ready[which] = true;
      if (ready.every(Boolean) && this.opening === session) this.open(session);
    };
    session.request(
      () => server.handshake(),
      ({ runId, uptime, time }) => {
        if (this.opening !== session) return;
        if (this.connection?.isSuspect === false) return this.end(session, new Error('it has answered'));
        if (this.connection !== undefined) this.end(this.connection, undefined);
        session.clock.observe(time, askedAt, process.now);
        const handshake = { runId: String(runId), startedAt: time - uptime, wasReplica: false, now: time };
        this.restarts.see(handshake, process.now);
        if (uptime < 0) server.seemedNewAt = server.world.now;
        // Commands of the old connection must not run any more. An ACL can forbid to end it.
        const { previous } = this;
        this.previous = [];
        session.request(
          () => {
            if (process.settings.mayKill) for (const connection of previous) server.drop(connection);
          },
          () => isReady(0),
        );
        inbox.request(
          () => (process.settings.isCluster ? undefined : server.subscribe(inbox, `inbox:${process.id}`)),
          () => isReady(1),
        );
      },
    );
  }

  recentStart(gracePeriod: number, now: number): RecentStart | undefined {
    return this.restarts.recentStart(gracePeriod, this.connection?.clock, now);
  }

  arrive(run: () => void): void {
    this.process.arrive(run);
  }

  received(message: string): void {
    const space = message.indexOf(' ');
    this.process.world.tell?.(`${this.process.name} receives ${message}`);
    this.process.lock(message.slice(space + 1)).route.received(message.slice(0, space));
  }

  unsubscribed(): void {
    const { connection, process } = this;
    if (connection !== undefined && !process.settings.isCluster) {
      return this.end(connection, new Error('the inbox was unsubscribed'));
    }
    for (const { route } of process.locks) if (route.server === this) route.unsubscribed();
  }

  closed(connection: Connection): void {
    for (const session of [this.connection, this.opening]) {
      if (session === undefined || (connection !== session.commands && connection !== session.inbox))
        continue;
      this.end(session, new Error('the connection was closed'));
    }
  }

  /** Without a reason, its replacement is almost open. */
  end(session: Session, reason: Error | undefined): void {
    if (session !== this.connection && session !== this.opening) return;
    const { process, server } = this;
    // The server may notice late.
    const noticed = server.world.noise(session.commands.id) < 0.5 ? 0 : 3_000;
    session.commands.close(noticed);
    session.inbox.close(noticed);
    const wasOpen = session === this.connection;
    if (wasOpen) [this.connection, this.isReplacement] = [undefined, reason === undefined];
    else this.opening = undefined;
    // An attempt beside a suspect connection, which stays.
    if (this.connection !== undefined) return;
    this.previous = [...this.previous, session.commands, session.inbox];
    this.failures += wasOpen ? 0 : 1;
    process.troubled();
    this.lastError = reason;
    if (wasOpen) process.checks.disconnected(process);
    for (const { route } of process.locks) if (route.server === this) route.disconnected(reason);
    if (this.opening !== undefined) return;
    const pause = Math.min(SHORTEST_PAUSE * 2 ** Math.min(this.failures, 10), LONGEST_PAUSE);
    process.after(pause * server.world.noise(process.number), () => this.connect());
  }

  private open(session: Session): void {
    this.connection = session;
    this.opening = undefined;
    this.failures = 0;
    // The server may have forgotten the new subscription during the handshake.
    if (this.server.channels.includes(`inbox:${this.process.id}`)) this.process.isUnheard = false;
    this.process.troubled();
    this.process.world.tell?.(`${this.process.name} is connected to ${this.server.name}`);
    for (const { route } of this.process.locks) if (route.server === this) route.connected();
  }
}
