/** One open connection to a Redis server. It sends the scripts and subscriptions of locks, and notices when the server falls silent. */
import { Command, type Redis } from 'ioredis';
import { isErrorReply } from '../../redis-server/rejected-commands.js';
import { RedisClock } from '../core/redis-clock.js';
import { SCRIPTS } from '../core/scripts/scripts.generated.js';
import type { LocalClock } from '../local-clock.js';
import type { ScriptName, ServerConnection } from '../lock-route.types.js';
import { InboxWatch } from './inbox-watch.js';
import type { ServerMetadata } from './server-info.js';

/**
 * If Redis sends nothing for this many milliseconds while a reply is pending, the connection is closed. A half-open TCP connection would
 * emit no error by itself.
 */
const MAX_SILENCE = 2_000;

/**
 * If a reply is this many milliseconds later than usual, the connection may be dead, and a second one is opened. The time is short, because
 * a call with `waitTime: 0` has only one second to try both connections.
 */
const SUSPECT_SILENCE = 250;

/** The timeout of Redis' `WAIT` command: how many milliseconds the replicas have to confirm a new or renewed lock. */
const REPLICATION_TIMEOUT = 500;

/**
 * The maximum number of commands that are buffered into one write to the socket. With small writes, Redis already runs the first commands
 * while later ones are being created.
 */
const MAX_PACKET = 32;

/** The error with which a connection is closed when Redis has not replied in time. */
export class SilenceError extends Error {}

/** The callbacks by which a connection to Redis reports that it has ended, or that it may be dead. */
export interface ConnectionOwner {
  ended(reason: Error): void;
  /**
   * Called when the connection may be dead: see {@link Connection.isSuspect}. That happens when a reply from Redis is overdue, and isn't
   * repeated until Redis has replied again. It also happens for each failed check of the Pub/Sub socket.
   */
  suspected(): void;
}

/**
 * One connection to one Redis server, from handshake to disconnect. Under the protocol RESP3, Pub/Sub messages share the socket of the
 * commands. Under RESP2, they need a second socket, and when either socket breaks, both are closed.
 */
export class Connection implements ServerConnection {
  readonly clock = new RedisClock();
  /** Whether any command since the handshake got a reply. */
  hasReplied = false;
  private isEnded = false;
  private isOverdue = false;
  private inboxWatch: InboxWatch | undefined;
  private pendingReplies = 0;
  private heardAt = 0;
  private silence: NodeJS.Timeout | undefined;
  /** The number of commands that were written to the corked socket during the current synchronous work. */
  private corked = 0;
  private isCounting = false;
  /** The callbacks that wait for the result of the next `WAIT` command, which counts the replicas that have this connection's writes. */
  private readonly uncounted: ((replicas: number | Error) => void)[] = [];
  /** The subscribe commands that Redis has not replied to yet. */
  private readonly subscribing = new Set<Command>();
  /** Scripts whose text was sent on this connection. From then on their hash is enough. */
  private readonly known = new Set<ScriptName>();

  constructor(
    readonly metadata: ServerMetadata,
    private readonly commands: Redis,
    private readonly inbox: Redis,
    private readonly localClock: LocalClock,
    private readonly owner: ConnectionOwner,
    /** The milliseconds that a reply took at the handshake. It is the baseline for deciding that a later reply is overdue. */
    private readonly roundTrip: number,
  ) {
    for (const socket of this.sockets) {
      socket.once('close', () => this.end(new Error('the connection to Redis was closed')));
      // Any socket error ends the connection. ioredis 5 also emits an error when a Cluster node ends a subscription, because it doesn't
      // expect that message.
      socket.once('error', (error) => this.end(error));
    }
    inbox.on('moved', () => this.rejectSubscriptions());
  }

  /** Whether a reply from Redis is overdue. Either the server is slow, or a proxy has silently dropped a socket. */
  get isSuspect(): boolean {
    return this.isOverdue || this.inboxWatch?.isSilent === true;
  }

  get isSharded(): boolean {
    return this.metadata.sharded;
  }

  get isOpen(): boolean {
    return !this.isEnded;
  }

  get database(): number {
    return this.commands.options.db ?? 0;
  }

  private get sockets(): readonly Redis[] {
    return this.inbox === this.commands ? [this.commands] : [this.commands, this.inbox];
  }

  run(
    script: ScriptName,
    keys: readonly string[],
    args: readonly string[],
    isAsking: boolean,
    onReply: (reply: string | Error) => void,
  ): void {
    if (isAsking) this.send(this.commands, 'asking', [], () => undefined);
    const { sha, source, keys: count } = SCRIPTS[script];
    const [command, text] = this.known.has(script) ? ['evalsha', sha] : ['eval', source];
    this.known.add(script);
    // Passes only the keys that this script declares. While a Cluster slot migrates, the script can then run even if the lock's other key
    // has already moved.
    this.send(this.commands, command, [text, String(count), ...keys.slice(0, count), ...args], onReply);
    this.inboxWatch?.checkIfDue();
  }

  get(key: string): Promise<string | null | Error> {
    return new Promise((resolve) => this.send<string | null>(this.commands, 'get', [key], resolve));
  }

  /**
   * Subscribes to the Pub/Sub channel on which this process is told that it got a lock. If that channel has its own socket, the socket is
   * checked now and then. A failed check only starts a replacement connection, so a false alarm fails no call.
   */
  openInbox(channel: string): Promise<unknown> {
    const subscribe = (): Promise<unknown> =>
      this.inbox[this.isSharded ? 'ssubscribe' : 'subscribe'](channel);
    if (this.inbox !== this.commands) {
      this.inboxWatch = new InboxWatch(subscribe, this.localClock, () => {
        if (this.isOpen) this.owner.suspected();
      });
    }
    return subscribe();
  }

  forget(script: ScriptName): void {
    this.known.delete(script);
  }

  /**
   * Reports how many replicas have received this connection's writes, by Redis' command `WAIT`. Simultaneous requests share one `WAIT`,
   * which covers all earlier writes. Sharing matters while replicas are down, because each `WAIT` then delays all later commands.
   */
  countReplicas(wanted: number, onReply: (replicas: number | Error) => void): void {
    this.uncounted.push(onReply);
    if (this.isCounting) return;
    this.isCounting = true;
    // Sends `WAIT` after the other commands of the current synchronous work, because any command behind it has to wait for the replicas
    // too.
    this.localClock.afterTurn(() => this.countNow(wanted));
  }

  subscribe(channel: string, isAsking: boolean, onReply: (reply: unknown) => void): void {
    // While a Cluster slot migrates, its new node accepts a subscription only after ASKING. Under RESP2, ioredis rejects ASKING on a socket
    // that already has subscriptions. That error is ignored here, whereas `send()` would close the connection. The subscription then
    // succeeds once the slot has moved.
    if (isAsking) (this.inbox.sendCommand(new Command('asking')) as Promise<unknown>).catch(() => undefined);
    const name = this.metadata.sharded ? 'ssubscribe' : 'subscribe';
    const command = this.send(this.inbox, name, [channel], (reply) => {
      this.subscribing.delete(command);
      onReply(reply);
    });
    this.subscribing.add(command);
  }

  unsubscribe(channel: string): void {
    this.send(this.inbox, this.metadata.sharded ? 'sunsubscribe' : 'unsubscribe', [channel], () => undefined);
  }

  /** Publishes a message, and reports how many connections of this server were subscribed to the channel. */
  publish(channel: string, message: string, onReply: (listeners: number | Error) => void): void {
    this.send(this.commands, this.metadata.sharded ? 'spublish' : 'publish', [channel, message], onReply);
  }

  /**
   * Resolves when all Pub/Sub messages that Redis sent before its last reply have arrived. If messages have their own socket, they can
   * arrive after that reply.
   */
  async earlierMessages(): Promise<void> {
    // The reply to PING arrives after all earlier Pub/Sub messages. If an ACL forbids PING, the error arrives after them too, so it serves
    // as well.
    if (this.inbox !== this.commands) await this.inbox.ping().catch(() => undefined);
  }

  /** Sends `INFO`. The command bypasses the reply timeout, so a slow `INFO` never closes a connection on which no lock is waiting. */
  info(): Promise<string> {
    return this.commands.info();
  }

  /** Ends the connection at once. Commands without a reply fail. */
  end(reason: Error): void {
    if (this.isEnded) return;
    this.isEnded = true;
    clearTimeout(this.silence);
    this.owner.ended(reason);
    this.sockets.forEach(disconnect);
  }

  /**
   * Rejects the pending subscribe commands with a MOVED error. When a channel's Cluster slot has moved, ioredis 5 only emits the event
   * `moved`, and would leave those commands unanswered.
   */
  private rejectSubscriptions(): void {
    const error = new Error('MOVED: the slot of the channel has moved');
    error.name = 'ReplyError';
    for (const command of this.subscribing) command.reject(error);
  }

  private send<T>(socket: Redis, name: string, args: string[], onReply: (reply: T | Error) => void): Command {
    this.expectReply();
    this.cork();
    const command = new Command(name, [], { replyEncoding: 'utf8' });
    // Sets the arguments directly. The constructor of `Command` would flatten and convert them, which takes 5 % of the CPU time of an
    // uncontended lock.
    command.args = args;
    const sent = socket.sendCommand(command) as Promise<unknown>;
    // The reply is read from `command.promise`. With tracing on, ioredis returns a second promise that settles later, so Pub/Sub messages
    // could overtake replies. That second promise only gets a handler for its rejection.
    if (sent !== command.promise) sent.catch(() => undefined);
    (command.promise as Promise<T>).then(
      (reply) => {
        this.heard();
        onReply(reply);
      },
      (error: Error) => {
        this.heard();
        if (isFatal(error)) this.end(error);
        onReply(error);
      },
    );
    return command;
  }

  private countNow(wanted: number): void {
    const waiting = this.uncounted.splice(0);
    this.isCounting = waiting.length > 0;
    if (!this.isCounting) return;
    this.send<number>(this.commands, 'wait', [String(wanted), String(REPLICATION_TIMEOUT)], (replicas) => {
      for (const each of waiting) each(replicas);
      this.countNow(wanted);
    });
  }

  /**
   * Buffers the commands of the current synchronous work, so that they share TCP packets. The buffer is flushed every `MAX_PACKET`
   * commands, so that Redis runs the first ones while later ones are being created.
   */
  private cork(): void {
    const { stream } = this.commands;
    if (this.corked % MAX_PACKET === 0) {
      if (this.corked > 0) stream.uncork();
      else this.localClock.afterTurn(() => this.uncork(stream));
      stream.cork();
    }
    this.corked += 1;
  }

  private uncork(stream: Redis['stream']): void {
    // The buffered commands are really sent only now, maybe after the event loop was blocked for long. So the reply timeout restarts here,
    // unless an earlier command is still waiting for its reply.
    if (this.pendingReplies <= this.corked) this.heardAt = this.localClock.now();
    this.corked = 0;
    stream.uncork();
  }

  private expectReply(): void {
    this.pendingReplies += 1;
    if (this.pendingReplies === 1) this.heardAt = this.localClock.now();
    this.silence ??= setTimeout(() => this.checkSilence(), SUSPECT_SILENCE);
  }

  private heard(): void {
    this.pendingReplies -= 1;
    this.isOverdue = false;
    this.hasReplied = true;
    this.heardAt = this.localClock.now();
  }

  private checkSilence(hasRead = false): void {
    clearTimeout(this.silence);
    this.silence = undefined;
    if (this.pendingReplies === 0 || this.isEnded) return;
    const silence = this.localClock.now() - this.heardAt;
    const usual = this.roundTrip + (this.isCounting ? REPLICATION_TIMEOUT : 0);
    const limit = this.isOverdue ? MAX_SILENCE : Math.min(usual + SUSPECT_SILENCE, MAX_SILENCE);
    // The reply isn't overdue yet, so this checks again later. The interval stays short even after one overdue reply, because Redis may
    // reply and then fall silent again.
    if (silence < limit)
      this.silence = setTimeout(() => this.checkSilence(), Math.min(limit - silence, SUSPECT_SILENCE));
    // Before it acts on the timeout, `setImmediate` lets Node read replies that have already arrived. This process may have been paused.
    else if (!hasRead) setImmediate(() => this.checkSilence(true));
    else if (silence >= MAX_SILENCE)
      this.end(new SilenceError(`Redis was silent for ${Math.round(silence)} ms`));
    else {
      this.isOverdue = true;
      this.owner.suspected();
      this.checkSilence();
    }
  }
}

/** Ends a connection without waiting for the other side, which may be paused. */
export function disconnect(socket: Redis): void {
  // Calls `disconnect()` even on a client that has already ended, because with Sentinel, ioredis keeps further connections open to detect
  // failovers.
  socket.disconnect();
  socket.stream?.destroy();
}

/**
 * Whether an error must close the connection: the socket is broken, or the server can't run scripts, as a replica can't. The pattern also
 * matches in the middle of the message, because Redis 6 reports `ERR Error running script … -READONLY …`.
 */
function isFatal(error: Error): boolean {
  return !isErrorReply(error) || /(^| -)(READONLY|LOADING|MASTERDOWN|NOAUTH)/.test(error.message);
}
