import { randomInt } from 'node:crypto';
import { once } from 'node:events';
import { type AddressInfo, connect, createServer, type Server, type Socket } from 'node:net';

/**
 * Milliseconds by which each chunk is delayed, or the range from which they are drawn. The draws have no seed,
 * because the chunks differ from run to run anyway.
 */
export type Delay = number | { readonly min: number; readonly max: number };

/**
 * How a connection is dead before its client knows.
 * - `closed`: both sides get a FIN.
 * - `reset`: the server's side is closed, and the client's next write gets an RST.
 * - `silent`: the server's side is closed, and the client's writes vanish.
 * - `reset after delivery`, `silent after delivery`: the same, but the server gets the writes, and its side stays open.
 */
export const STALE_WAYS = [
  'closed',
  'reset',
  'silent',
  'reset after delivery',
  'silent after delivery',
] as const;

export type StaleWay = (typeof STALE_WAYS)[number];

export interface Target {
  readonly host: string;
  readonly port: number;
  /** The address from which the relay connects. */
  readonly localAddress?: string;
}

/**
 * Relays any protocol over TCP. It can delay data, be silent, and break connections, as a network can. It runs
 * on the caller's event loop, which suits the benchmarks, whose clients are other processes. Tests use `TcpProxy`.
 */
export class TcpRelay {
  private readonly server: Server;
  private readonly pairs = new Set<Pair>();
  private delay: Delay | undefined;
  private silent = false;

  static async open(target: Target, onConnection?: () => void): Promise<TcpRelay> {
    const relay = new TcpRelay(target, onConnection);
    relay.server.listen(0, '127.0.0.1');
    await once(relay.server, 'listening');
    return relay;
  }

  private constructor(
    private target: Target,
    onConnection: (() => void) | undefined,
  ) {
    this.server = createServer((near) => {
      onConnection?.();
      const { host, port, localAddress } = this.target;
      const pair = new Pair(near, connect({ host, port, localAddress }), () => this.pairs.delete(pair));
      pair.slowDown(this.delay);
      if (this.silent) pair.fallSilent();
      this.pairs.add(pair);
    });
  }

  get port(): number {
    return (this.server.address() as AddressInfo).port;
  }

  /** Leads new connections to another server. */
  leadTo(target: Target): void {
    this.target = target;
  }

  /** Delays each chunk, in both directions and in order. `undefined` ends that. */
  slowDown(delay: Delay | undefined): void {
    this.delay = delay;
    for (const pair of this.pairs) pair.slowDown(delay);
  }

  /** Holds all data back, without an error. New connections are accepted, and are silent, too. */
  fallSilent(): void {
    this.silent = true;
    for (const pair of this.pairs) pair.fallSilent();
  }

  /** Holds back the data of the connection that was opened last. */
  silenceNewest(): void {
    [...this.pairs].at(-1)?.fallSilent();
  }

  /** Delivers all data that it held back. */
  speakAgain(): void {
    this.silent = false;
    for (const pair of this.pairs) pair.speakAgain();
  }

  /** Breaks every connection for both sides. Data on its way is lost. */
  cut(): void {
    for (const pair of this.pairs) pair.cut();
  }

  /** Kills the open connections. New ones work. */
  makeStale(way: StaleWay): void {
    for (const pair of this.pairs) pair.makeStale(way);
  }

  async close(): Promise<void> {
    this.server.close();
    this.cut();
    await once(this.server, 'close');
  }
}

/** A connection of a process, with its connection to the server. */
class Pair {
  private readonly ways: readonly Way[];
  private ends = 0;

  constructor(
    private readonly near: Socket,
    private readonly far: Socket,
    private readonly onEnd: () => void,
  ) {
    const [there, back] = [new Way(near, far), new Way(far, near)];
    this.ways = [there, back];
    near.on('close', () => this.ended(back, there));
    far.on('close', () => this.ended(there, back));
    for (const socket of [near, far]) {
      socket.setNoDelay(true);
      socket.on('error', () => socket.destroy());
    }
  }

  slowDown(delay: Delay | undefined): void {
    for (const way of this.ways) way.delay = delay;
  }

  fallSilent(): void {
    for (const way of this.ways) way.hold();
  }

  speakAgain(): void {
    for (const way of this.ways) way.flow();
  }

  cut(): void {
    for (const way of this.ways) way.stop();
    this.near.destroy();
    this.far.destroy();
  }

  makeStale(way: StaleWay): void {
    if (way === 'closed') return this.cut();
    const { near, far } = this;
    const isDelivered = way.endsWith('delivery');
    for (const each of this.ways) each.stop();
    if (isDelivered) near.on('data', (chunk: Buffer) => far.write(chunk));
    else far.destroy();
    if (way.startsWith('reset')) (isDelivered ? far : near).once('data', () => near.resetAndDestroy());
  }

  /** One side has ended. Its data still arrives, even if it is late. */
  private ended(toIt: Way, fromIt: Way): void {
    toIt.stop();
    fromIt.take('end');
    this.ends += 1;
    if (this.ends === 2) this.onEnd();
  }
}

/** One direction of a connection. */
class Way {
  delay: Delay | undefined;
  private readonly waiting: (Buffer | 'end')[] = [];
  private held = false;
  private stopped = false;
  private timer: NodeJS.Timeout | undefined;

  constructor(
    from: Socket,
    private readonly to: Socket,
  ) {
    from.on('data', (chunk: Buffer) => this.take(chunk));
    from.on('end', () => this.take('end'));
  }

  hold(): void {
    this.held = true;
    clearTimeout(this.timer);
    this.timer = undefined;
  }

  flow(): void {
    this.held = false;
    this.pass();
  }

  stop(): void {
    this.stopped = true;
    this.hold();
    this.waiting.length = 0;
  }

  take(chunk: Buffer | 'end'): void {
    if (this.stopped) return;
    if (this.waiting.length === 0 && this.delay === undefined && !this.held) return this.send(chunk);
    this.waiting.push(chunk);
    this.pass();
  }

  /** Delivers the chunks in order, as TCP does. */
  private pass(): void {
    if (this.held || this.timer !== undefined || this.waiting.length === 0) return;
    const { delay } = this;
    if (delay === undefined) {
      for (const chunk of this.waiting.splice(0)) this.send(chunk);
      return;
    }
    this.timer = setTimeout(
      () => {
        this.timer = undefined;
        for (const chunk of this.waiting.splice(0)) this.send(chunk);
        this.pass();
      },
      typeof delay === 'number' ? delay : randomInt(delay.min, delay.max + 1),
    );
  }

  private send(chunk: Buffer | 'end'): void {
    if (this.to.destroyed) return;
    if (chunk === 'end') this.to.destroySoon();
    else this.to.write(chunk);
  }
}
