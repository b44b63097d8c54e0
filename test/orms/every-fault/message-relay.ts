import { once } from 'node:events';
import { type AddressInfo, connect, createServer, type Socket } from 'node:net';

export type Mishap = 'reset before' | 'reset after' | 'delay';

interface Connection {
  readonly near: Socket;
  readonly far: Socket;
  isAnswered: boolean;
  losesAnswer: boolean;
  /** What the server gets at {@link MessageRelay.deliver}. Null stands for the client's close. */
  held: (Buffer | null)[] | undefined;
}

/** A proxy for a database, which causes a mishap to one message of a call. A message is what a client sends between two answers. */
export class MessageRelay {
  /** The text of the message that the planned mishap has hit. */
  hit: string | undefined;
  private readonly server = createServer({ noDelay: true }, (near) => this.serve(near));
  private readonly connections = new Set<Connection>();
  /** The first connection that has sent a message since {@link watch}. */
  private watched: Connection | undefined;
  private plan: { readonly mishap: Mishap; left: number } | undefined;

  static async open(url: string): Promise<MessageRelay> {
    const relay = new MessageRelay(new URL(url));
    await once(relay.server.listen(0, '127.0.0.1'), 'listening');
    return relay;
  }

  private constructor(private readonly target: URL) {}

  get url(): string {
    const url = new URL(this.target);
    url.host = `127.0.0.1:${(this.server.address() as AddressInfo).port}`;
    return url.href;
  }

  /** The port by which the server knows the watched connection. */
  get watchedPort(): number | undefined {
    return this.watched?.far.localPort;
  }

  /** Whether the client has closed the watched connection. */
  get isWatchedClosed(): boolean {
    return this.watched !== undefined && !this.connections.has(this.watched);
  }

  /** Watches the next connection that sends a message. The mishap hits its message with this number, from 1. */
  watch(mishap?: Mishap, number = 0): void {
    this.plan = mishap && { mishap, left: number };
    this.watched = this.hit = undefined;
  }

  /** Ends the plan, and resolves when the server has answered a delayed message. */
  async deliver(): Promise<void> {
    const { watched } = this;
    this.plan = undefined;
    const held = watched?.held;
    if (watched === undefined || held === undefined || watched.far.destroyed) return;
    watched.held = undefined;
    const answered = new Promise((resolve) => watched.far.once('data', resolve).once('close', resolve));
    for (const chunk of held) pass(watched, chunk);
    await answered;
  }

  /** Breaks every connection, and takes no more. */
  async close(): Promise<void> {
    for (const { near, far } of this.connections) for (const socket of [near, far]) socket.destroy();
    await once(this.server.close(), 'close');
  }

  private serve(near: Socket): void {
    const far = connect({ port: Number(this.target.port), host: this.target.hostname, noDelay: true });
    const connection: Connection = { near, far, isAnswered: true, losesAnswer: false, held: undefined };
    this.connections.add(connection);
    for (const socket of [near, far]) socket.on('error', () => undefined);
    far.on('close', () => near.end());
    far.on('data', (chunk) => {
      connection.isAnswered = true;
      if (connection.losesAnswer) near.resetAndDestroy();
      else near.write(chunk);
    });
    near.on('close', () => {
      this.connections.delete(connection);
      pass(connection, null);
    });
    near.on('data', (chunk) => {
      const mishap = connection.isAnswered ? this.mishapOf(connection, chunk) : undefined;
      if (mishap === 'reset before') return void near.resetAndDestroy();
      if (mishap === 'reset after') connection.losesAnswer = true;
      if (mishap === 'delay') connection.held = [];
      connection.isAnswered = false;
      pass(connection, chunk);
    });
  }

  private mishapOf(connection: Connection, message: Buffer): Mishap | undefined {
    const { plan } = this;
    this.watched ??= connection;
    if (plan === undefined || connection !== this.watched) return undefined;
    plan.left -= 1;
    if (plan.left !== 0) return undefined;
    this.hit = message.toString('latin1');
    return plan.mishap;
  }
}

function pass({ held, far }: Connection, chunk: Buffer | null): void {
  if (held !== undefined) held.push(chunk);
  else if (chunk === null) far.end();
  else far.write(chunk);
}
