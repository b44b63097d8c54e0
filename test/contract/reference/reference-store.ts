import { once } from 'node:events';
import { createServer, type Server, type Socket } from 'node:net';
import { createInterface } from 'node:readline';

/** Bugs of a strategy. For each of them, a case of the contract suite must fail. */
export const BUGS = [
  // In the store
  'grants every call',
  'grants the holder again',
  'has one lock for all keys',
  'serves the last first',
  'releases the lock of another holder',
  'extends every lease, held or not',
  'gives every holder the same token',
  'gives falling tokens',
  'never hands off a lock',
  'never expires a lease',
  'expires leases too early',
  'keeps the queue entries of killed processes',
  'hands off a held lock when a waiter is killed',
  'ignores case in keys',
  'ignores what comes after 255 characters',
  'ignores spaces at the end of keys',
  'ignores how a letter is written in Unicode',
  'fails on spaces in keys',
  'fails on long keys',
  'reports a forced release of a free lock',
  'forgets holdAtLeast',
  'forgets holdAtLeast of a killed holder',
  'brings a released lock back by a late extension',
  'remembers every lock',
  'ignores the limits of the holders',
  'lets readers overtake a waiting writer',
  'grants nothing when a waiter gives up',
  'expires all leases with the first',
  'forces a release on one of several holders only',
  // In the client
  'does not renew',
  'shortens the lease by the wait',
  'accepts an expired lease',
  'releases the lock of its holder when it gives up',
  'waits for ever',
  'waits although waitTime is 0',
  'gives up too early',
  'stays in the queue when it gives up',
  'ignores an abort',
  'reports an abort as busy',
  'stays in the queue when it is aborted',
  'takes a lock with an aborted signal',
  'says "unavailable" instead of "busy"',
  'does not name the key in its errors',
  'never aborts its signal',
  'aborts its signal when it releases',
  'forgets every hundredth release',
  'fails on a late release',
  'fails on a second release',
  'extends a lost lease',
  'has no token',
  'claims other traits',
  'ignores the token of a forced release',
  'frees all holders for the token of one',
  'keeps its waiters when it shuts down',
  'releases held locks when it shuts down',
  'leaves a listener on the signal of its caller',
  'leaves a listener on its process',
  'leaves its connection open',
] as const;

export type Bug = (typeof BUGS)[number];

/** A command to the store, as one line of JSON. Its reply has the same `id`. */
export interface StoreCommand {
  readonly id: number;
  readonly do: 'acquire' | 'cancel' | 'extend' | 'release' | 'forceRelease' | 'inspect' | 'bug';
  readonly key: string;
  /** For `acquire` the lease, for `extend` its new length. */
  readonly duration?: number;
  /** For `acquire`: `holdAtLeast`. */
  readonly holdAtLeast?: number;
  /** For `acquire`: the limit. JSON has no `Infinity`, so null stands for it. */
  readonly limit?: number | null;
  /** For `acquire`: whether the call waits. */
  readonly wait?: boolean;
  readonly token?: number;
  /** For `cancel`: the id of the `acquire`. */
  readonly cancelled?: number;
}

export interface StoreReply {
  readonly id: number;
  readonly done: boolean;
  readonly token?: number;
  /** When the lease expires, by the clock of the machine. */
  readonly ends?: number;
  readonly holders?: readonly { readonly token?: number }[];
  readonly waiters?: number;
  readonly bug?: Bug;
}

interface Waiter {
  readonly id: number;
  readonly client: Socket;
  readonly lease: number;
  readonly holdAtLeast: number;
  readonly limit: number;
}

interface Holder {
  /** Undefined if it was released, and `holdAtLeast` keeps the lock closed. */
  token: number | undefined;
  readonly client: Socket;
  readonly limit: number;
  /** Until then `holdAtLeast` keeps the lock closed. */
  readonly keptUntil: number;
  expiry: NodeJS.Timeout | undefined;
}

interface LockState {
  holders: readonly Holder[];
  readonly queue: Waiter[];
}

/** A small lock server in the process of the test. It can have one bug, which its clients share. */
export class ReferenceStore {
  private readonly server: Server;
  private readonly clients = new Set<Socket>();
  private readonly locks = new Map<string, LockState>();
  private lastToken = 0;

  constructor(public bug?: Bug) {
    this.server = createServer((client) => this.serve(client));
  }

  /** Locks with a holder or a waiter. */
  get keys(): readonly string[] {
    return [...this.locks.keys()];
  }

  async open(): Promise<number> {
    this.server.listen(0, '127.0.0.1');
    await once(this.server, 'listening');
    const address = this.server.address();
    return typeof address === 'object' && address !== null ? address.port : 0;
  }

  async close(): Promise<void> {
    for (const client of this.clients) client.destroy();
    for (const { holders } of this.locks.values()) holders.forEach(({ expiry }) => clearTimeout(expiry));
    this.server.close();
    await once(this.server, 'close');
  }

  private serve(client: Socket): void {
    this.clients.add(client);
    client.on('close', () => this.forget(client));
    onLine(client, (line) => {
      const sent = JSON.parse(line) as StoreCommand;
      const command = { ...sent, key: this.storedKeyOf(sent.key) };
      const reply = this.answer(command, client);
      this.forgetIfIdle(command.key);
      if (reply !== undefined) this.reply(client, { id: command.id, ...reply });
    });
  }

  private answer(command: StoreCommand, client: Socket): Omit<StoreReply, 'id'> | undefined {
    switch (command.do) {
      case 'acquire':
        return this.acquire(command, client);
      case 'cancel':
        return this.cancel(command);
      case 'extend':
        return { done: this.extend(command, client) };
      case 'release':
        return { done: this.release(command) };
      case 'forceRelease':
        return {
          done: this.forceRelease(command) || this.bug === 'reports a forced release of a free lock',
        };
      case 'bug':
        return { done: true, bug: this.bug };
      case 'inspect': {
        const lock = this.lockOf(command.key);
        const holders = lock.holders.map(({ token }) => ({ token }));
        return { done: holders.length > 0, holders, waiters: lock.queue.length };
      }
    }
  }

  private acquire(
    { id, key, duration = 0, holdAtLeast = 0, limit = 1, wait }: StoreCommand,
    client: Socket,
  ): Omit<StoreReply, 'id'> | undefined {
    const lock = this.lockOf(key);
    const waiter: Waiter = { id, client, lease: duration, holdAtLeast, limit: limit ?? Infinity };
    const again = this.bug === 'grants the holder again' && lock.holders[0]?.client === client;
    if (this.bug === 'grants every call' || again) {
      return { done: true, token: this.nextToken(), ends: Date.now() + duration };
    }
    const isFirst = lock.queue.length === 0 || this.bug === 'lets readers overtake a waiting writer';
    if (lock.holders.length === 0 || (isFirst && this.admits(lock, waiter))) {
      return this.granted(key, lock, waiter);
    }
    if (wait !== true) return { done: false };
    lock.queue.push(waiter);
    return undefined;
  }

  private cancel({ key, cancelled }: StoreCommand): Omit<StoreReply, 'id'> {
    const lock = this.lockOf(key);
    const place = lock.queue.findIndex(({ id }) => id === cancelled);
    if (place >= 0) lock.queue.splice(place, 1);
    if (this.bug !== 'grants nothing when a waiter gives up') this.admitWaiters(key, lock);
    return { done: place >= 0 };
  }

  private extend({ id, key, token, duration = 0 }: StoreCommand, client: Socket): boolean {
    const lock = this.lockOf(key);
    if (this.bug === 'extends every lease, held or not') return true;
    if (this.bug === 'brings a released lock back by a late extension' && lock.holders.length === 0) {
      this.grant(key, lock, { id, client, lease: duration, holdAtLeast: 0, limit: 1 });
    }
    const holder = lock.holders.find((each) => each.token === token);
    if (holder === undefined) return false;
    clearTimeout(holder.expiry);
    holder.expiry = this.expireAfter(duration, key, lock, holder);
    return true;
  }

  private release({ key, token }: StoreCommand): boolean {
    const lock = this.lockOf(key);
    const other = this.bug === 'releases the lock of another holder' ? lock.holders[0] : undefined;
    const holder = lock.holders.find((each) => each.token === token) ?? other;
    if (holder !== undefined) this.handOnInTime(key, lock, holder);
    return holder !== undefined;
  }

  private forceRelease({ key, token }: StoreCommand): boolean {
    const lock = this.lockOf(key);
    const isForAll = token === undefined || this.bug === 'ignores the token of a forced release';
    const named = lock.holders.filter((holder) => isForAll || holder.token === token);
    const holders =
      named.length > 0 && this.bug === 'frees all holders for the token of one' ? lock.holders : named;
    const taken =
      this.bug === 'forces a release on one of several holders only' ? holders.slice(0, 1) : holders;
    for (const holder of taken) this.handOn(key, lock, holder);
    return holders.length > 0;
  }

  private grant(key: string, lock: LockState, { client, lease, holdAtLeast, limit }: Waiter): number {
    const token = this.nextToken();
    const holder: Holder = {
      token,
      client,
      limit,
      keptUntil: performance.now() + holdAtLeast,
      expiry: undefined,
    };
    holder.expiry = this.expireAfter(lease, key, lock, holder);
    lock.holders = [...lock.holders, holder];
    return token;
  }

  private admits({ holders }: LockState, { limit }: Waiter): boolean {
    const others =
      this.bug === 'ignores the limits of the holders' ? [] : holders.map((holder) => holder.limit);
    return holders.length < Math.min(limit, ...others);
  }

  private granted(key: string, lock: LockState, waiter: Waiter): Omit<StoreReply, 'id'> {
    return { done: true, token: this.grant(key, lock, waiter), ends: Date.now() + waiter.lease };
  }

  private handOnInTime(key: string, lock: LockState, holder: Holder): void {
    const left = holder.keptUntil - performance.now();
    if (left <= 0 || this.bug === 'forgets holdAtLeast') return this.handOn(key, lock, holder);
    clearTimeout(holder.expiry);
    holder.token = undefined;
    holder.expiry = setTimeout(() => this.handOn(key, lock, holder), left);
  }

  private handOn(key: string, lock: LockState, holder: Holder | undefined): void {
    clearTimeout(holder?.expiry);
    lock.holders = lock.holders.filter((each) => each !== holder);
    this.admitWaiters(key, lock);
  }

  private admitWaiters(key: string, lock: LockState): void {
    for (;;) {
      const next = this.bug === 'serves the last first' ? lock.queue.at(-1) : lock.queue[0];
      if (next === undefined) return this.forgetIfIdle(key);
      if (!this.admits(lock, next)) return;
      lock.queue.splice(lock.queue.indexOf(next), 1);
      if (this.bug === 'never hands off a lock') return;
      this.reply(next.client, { id: next.id, ...this.granted(key, lock, next) });
    }
  }

  private expireAfter(
    lease: number,
    key: string,
    lock: LockState,
    holder: Holder,
  ): NodeJS.Timeout | undefined {
    if (this.bug === 'never expires a lease') return undefined;
    const factor = this.bug === 'expires leases too early' ? 0.4 : 1;
    const forgets = this.bug === 'forgets holdAtLeast of a killed holder';
    return setTimeout(() => {
      if (this.bug === 'expires all leases with the first') {
        for (const other of lock.holders) if (other !== holder) this.handOn(key, lock, other);
      }
      if (forgets) this.handOn(key, lock, holder);
      else this.handOnInTime(key, lock, holder);
    }, lease * factor);
  }

  private forget(client: Socket): void {
    this.clients.delete(client);
    for (const [key, lock] of this.locks) {
      if (this.bug === 'keeps the queue entries of killed processes') continue;
      const before = lock.queue.length;
      const living = lock.queue.filter((waiter) => waiter.client !== client);
      lock.queue.splice(0, before, ...living);
      const early = this.bug === 'hands off a held lock when a waiter is killed';
      if (early && living.length < before) this.handOn(key, lock, lock.holders[0]);
      this.admitWaiters(key, lock);
    }
  }

  private nextToken(): number {
    if (this.bug === 'gives every holder the same token') return 1;
    this.lastToken += this.bug === 'gives falling tokens' ? -1 : 1;
    return this.lastToken;
  }

  private storedKeyOf(key: string): string {
    switch (this.bug) {
      case 'has one lock for all keys':
        return 'all';
      case 'ignores case in keys':
        return key.toLowerCase();
      case 'ignores what comes after 255 characters':
        return key.slice(0, 255);
      case 'ignores spaces at the end of keys':
        return key.trimEnd();
      case 'ignores how a letter is written in Unicode':
        return key.normalize();
      default:
        return key;
    }
  }

  private forgetIfIdle(key: string): void {
    const lock = this.locks.get(key);
    const isIdle = lock?.holders.length === 0 && lock.queue.length === 0;
    if (isIdle && this.bug !== 'remembers every lock') this.locks.delete(key);
  }

  private lockOf(key: string): LockState {
    const lock = this.locks.get(key) ?? { holders: [], queue: [] };
    this.locks.set(key, lock);
    return lock;
  }

  private reply(client: Socket, reply: StoreReply): void {
    if (!client.destroyed) client.write(`${JSON.stringify(reply)}\n`);
  }
}

/** Calls back with each line of a socket. If the connection breaks, the lines end without an error. */
export function onLine(socket: Socket, callback: (line: string) => void): void {
  const lines = createInterface({ input: socket });
  // Both emit the error of the connection.
  socket.on('error', () => undefined);
  lines.on('error', () => undefined);
  lines.on('line', callback);
}
