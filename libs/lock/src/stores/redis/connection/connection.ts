/** One open connection to a Redis server. It sends the scripts and subscriptions of locks, and notices when the server falls silent. */
import { Command, type Redis } from 'ioredis';
import { isErrorReply } from '../../redis-server/rejected-commands.js';
import { RedisClock } from '../core/redis-clock.js';
import { SCRIPTS } from '../core/scripts/scripts.generated.js';
import type { LocalClock } from '../local-clock.js';
import type { ScriptName, ServerConnection } from '../lock-route.types.js';
import { InboxWatch } from './inbox-watch.js';
import type { ServerMetadata } from './server-info.js';

/** How long a server that owes replies may be silent (milliseconds). A half-open connection emits no error. */
const MAX_SILENCE = 2_000;

/** After this silence beyond a round trip, another connection is tried (milliseconds). A non-waiting call has one second for both. */
const SUSPECT_SILENCE = 250;

/** How long replicas may take to confirm a grant (milliseconds). */
const REPLICATION_TIMEOUT = 500;

/**
 * Maximum number of commands per packet. With small packets, Redis runs the first commands while later ones are made.
 */
const MAX_PACKET = 32;

/** Ends a connection whose server has not replied in time. */
export class SilenceError extends Error {}

/** Callbacks of a {@link Connection}. */
export interface ConnectionOwner {
  ended(reason: Error): void;
  /** The connection {@link Connection.isSuspect is suspect}. Called once per silence, or per check of a silent inbox. */
  suspected(): void;
}

/**
 * One connection to one server, from handshake to disconnect. Messages travel on the same socket under RESP3, and on a
 * second one under RESP2. When either breaks, both end.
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
  /** Commands of this turn of the event loop. */
  private corked = 0;
  private isCounting = false;
  /** Those that wait for the next count of replicas. */
  private readonly uncounted: ((replicas: number | Error) => void)[] = [];
  /** Subscriptions without a reply. */
  private readonly subscribing = new Set<Command>();
  /** Scripts whose text was sent on this connection. From then on their hash is enough. */
  private readonly known = new Set<ScriptName>();

  constructor(
    readonly metadata: ServerMetadata,
    private readonly commands: Redis,
    private readonly inbox: Redis,
    private readonly localClock: LocalClock,
    private readonly owner: ConnectionOwner,
    /** Milliseconds that a reply took at the handshake. */
    private readonly roundTrip: number,
  ) {
    for (const socket of this.sockets) {
      socket.once('close', () => this.end(new Error('the connection to Redis was closed')));
      // ioredis 5 emits this when a Cluster ends a subscription, because it expects no such message.
      socket.once('error', (error) => this.end(error));
    }
    inbox.on('moved', () => this.rejectSubscriptions());
  }

  /** Whether a reply is overdue. Either the server is slow, or a proxy has dropped a socket without a word. */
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
    // Sends only the keys that this script needs, so that it can run when the lock's other key has already moved.
    this.send(this.commands, command, [text, String(count), ...keys.slice(0, count), ...args], onReply);
    this.inboxWatch?.checkIfDue();
  }

  get(key: string): Promise<string | null | Error> {
    return new Promise((resolve) => this.send<string | null>(this.commands, 'get', [key], resolve));
  }

  /** Subscribes to the inbox that serves all locks. Its silence only makes the connection suspect, so a false alarm fails no call. */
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

  /** One `WAIT` at a time, which covers all writes before it. While replicas are down, each holds up later commands. */
  countReplicas(wanted: number, onReply: (replicas: number | Error) => void): void {
    this.uncounted.push(onReply);
    if (this.isCounting) return;
    this.isCounting = true;
    // At the end of the turn, because commands behind it wait for the replicas.
    this.localClock.afterTurn(() => this.countNow(wanted));
  }

  subscribe(channel: string, isAsking: boolean, onReply: (reply: unknown) => void): void {
    // Not by `send()`, which would end the connection: under RESP2, ioredis refuses ASKING on a socket with subscriptions.
    // Redis then redirects this subscription until the slot has moved.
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

  /** Tells how many connections of this server listened to the channel. */
  publish(channel: string, message: string, onReply: (listeners: number | Error) => void): void {
    this.send(this.commands, this.metadata.sharded ? 'spublish' : 'publish', [channel, message], onReply);
  }

  /** Resolves when the messages that Redis has sent before its last reply have come. On a second socket they can be later. */
  async earlierMessages(): Promise<void> {
    // The refusal of an ACL comes behind the messages, too.
    if (this.inbox !== this.commands) await this.inbox.ping().catch(() => undefined);
  }

  /** Doesn't count as a command without a reply, so it never ends a connection that no lock waits on. */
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

  /** ioredis 5 only emits an event when a slot has moved, and the subscription gets no reply. */
  private rejectSubscriptions(): void {
    const error = new Error('MOVED: the slot of the channel has moved');
    error.name = 'ReplyError';
    for (const command of this.subscribing) command.reject(error);
  }

  private send<T>(socket: Redis, name: string, args: string[], onReply: (reply: T | Error) => void): Command {
    this.expectReply();
    this.cork();
    const command = new Command(name, [], { replyEncoding: 'utf8' });
    // The constructor would flatten and convert these strings, which takes 5 % of a free lock's CPU time.
    command.args = args;
    const sent = socket.sendCommand(command) as Promise<unknown>;
    // With tracing on, ioredis returns another promise, which settles later: messages could overtake replies.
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

  /** Commands of one turn of the event loop share packets. Redis runs the first ones while later ones are made. */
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
    // The turn may have blocked the event loop for long. Redis owes no reply before the commands have left.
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
    // Soon also while it is suspect, because a reply and a new silence may follow.
    if (silence < limit)
      this.silence = setTimeout(() => this.checkSilence(), Math.min(limit - silence, SUSPECT_SILENCE));
    // This process may have been paused, so it first reads what has arrived.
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
  // Also one that has ended already: behind Sentinel its watch for failovers has connections of its own.
  socket.disconnect();
  socket.stream?.destroy();
}

/**
 * Whether an error ends the connection: a broken socket, or a server that can't run scripts, such as a replica. Redis 6 puts
 * the error of a command behind that of its script: `ERR Error running script … -READONLY …`.
 */
function isFatal(error: Error): boolean {
  return !isErrorReply(error) || /(^| -)(READONLY|LOADING|MASTERDOWN|NOAUTH)/.test(error.message);
}
