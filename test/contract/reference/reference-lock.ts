import { once, setMaxListeners } from 'node:events';
import { connect, type Socket } from 'node:net';
import { setTimeout as pause } from 'node:timers/promises';
import {
  LockBusyError,
  LockLostError,
  LockShutdownError,
  LockStrategy,
  LockUnavailableError,
  type LockState,
  type LockRequest,
  type LockStrategyFactory,
  type LockTraits,
  type StrategyLease,
} from 'nestjs-distributed-lock';
import { type Bug, onLine, type StoreCommand, type StoreReply } from './reference-store';

export interface ReferenceLockOptions {
  readonly port: number;
  readonly traits: LockTraits;
}

/** A small strategy that keeps the contract, unless its {@link ReferenceStore} has a bug. */
export function referenceLock(options: ReferenceLockOptions): LockStrategyFactory {
  return ({ strategy }) => new ReferenceStrategy(strategy, options);
}

class ReferenceStrategy extends LockStrategy {
  override traits: LockTraits;
  private readonly store: StoreConnection;
  /** Ends the current waits. Later calls get a new one. */
  private shutDown = newController();
  private readonly held = new Set<ReferenceLease>();

  constructor(
    private readonly strategy: string,
    { port, traits }: ReferenceLockOptions,
  ) {
    super();
    this.traits = traits;
    this.store = new StoreConnection(port);
  }

  override async connect(): Promise<void> {
    const bug = await this.bug();
    if (bug === 'claims other traits') this.traits = { ...this.traits, order: 'none' };
    if (bug === 'leaves a listener on its process') process.on('SIGTERM', () => undefined);
  }

  override async acquire(request: LockRequest): Promise<StrategyLease> {
    const { key, signal, ttl, holdAtLeast, limit } = request;
    const bug = await this.bug();
    if (bug === 'fails on spaces in keys' && key.includes(' ')) throw new Error('a space');
    if (bug === 'fails on long keys' && key.length > 1_000) throw new Error('too long');
    // In the steps that the contract counts, so that a busy machine can't hide the wait.
    if (bug === 'waits although waitTime is 0' && request.waitTime === 0)
      for (let step = 0; step < 80; step += 1) await pause(10);
    const waitTime = buggyWaitTime(request.waitTime, bug);
    const askedAt = performance.now();
    if (bug !== 'takes a lock with an aborted signal') signal?.throwIfAborted();
    const params = { duration: ttl, holdAtLeast, limit, wait: waitTime > 0 };
    const acquire = this.store.ask({ do: 'acquire', key, ...params });
    const reply = await this.wait(request, waitTime, acquire, bug);
    if (!reply.done) throw this.busy(key, performance.now() - askedAt, bug);
    const left = (reply.ends ?? 0) - Date.now();
    if (left <= 0 && bug !== 'accepts an expired lease') {
      // Another call may have it by now.
      await this.store.ask({ do: 'release', key, token: reply.token }).reply;
      const waited = performance.now() - askedAt;
      return this.acquire({ ...request, waitTime: Math.max(0, request.waitTime - waited) });
    }
    const token = bug === 'has no token' ? undefined : reply.token;
    const now = performance.now();
    const endsAt = bug === 'shortens the lease by the wait' ? askedAt + ttl : now + left;
    const terms = { key, token: reply.token ?? 0, ttl, endsAt, bug };
    const lease = new ReferenceLease(this.store, terms, token, () => {
      this.held.delete(lease);
    });
    this.held.add(lease);
    return lease;
  }

  override async inspect(key: string): Promise<LockState> {
    const { done, holders = [], waiters = 0 } = await this.store.ask({ do: 'inspect', key }).reply;
    return {
      key,
      held: done,
      holders: holders.map(({ token }) => ({ name: 'a holder', token })),
      waiters: Array.from({ length: waiters }, () => 'waiter'),
    };
  }

  override async forceRelease(key: string): Promise<boolean> {
    return (await this.store.ask({ do: 'forceRelease', key }).reply).done;
  }

  override async forceReleaseByToken(key: string, token: number): Promise<boolean> {
    return (await this.store.ask({ do: 'forceRelease', key, token }).reply).done;
  }

  override rejectWaiters(): void {
    void this.bug().then((bug) => {
      if (bug === 'releases held locks when it shuts down') {
        for (const lease of this.held) void lease.release();
      }
      if (bug === 'keeps its waiters when it shuts down') return;
      this.shutDown.abort(
        new LockShutdownError('The application is shutting down.', { strategy: this.strategy }),
      );
      this.shutDown = newController();
    });
  }

  override async close(): Promise<void> {
    if ((await this.bug()) !== 'leaves its connection open') await this.store.close();
  }

  /** The reply, or `done: false` when the wait has ended. */
  private async wait(
    { key, signal }: LockRequest,
    waitTime: number,
    { id, reply }: ReturnType<StoreConnection['ask']>,
    bug: Bug | undefined,
  ): Promise<StoreReply> {
    if (waitTime <= 0) return reply;
    const { signal: shutDown } = this.shutDown;
    const over = new AbortController();
    const ends = new Promise<'timed out' | 'aborted' | 'shut down'>((resolve) => {
      if (waitTime !== Infinity) setTimeout(resolve, waitTime, 'timed out').unref();
      const listen = { once: true, signal: over.signal };
      shutDown.addEventListener('abort', () => resolve('shut down'), listen);
      if (bug === 'ignores an abort') return;
      signal?.addEventListener('abort', () => resolve('aborted'), listen);
    });
    const first = await Promise.race([reply, ends]);
    if (bug !== 'leaves a listener on the signal of its caller') over.abort();
    if (typeof first !== 'string') return first;
    const leaves = `stays in the queue when it ${first === 'aborted' ? 'is aborted' : 'gives up'}`;
    if (bug !== leaves) {
      const { done: cancelled } = await this.store.ask({ do: 'cancel', key, cancelled: id }).reply;
      // The grant was on its way.
      if (!cancelled) await this.store.ask({ do: 'release', key, token: (await reply).token }).reply;
    }
    if (bug === 'releases the lock of its holder when it gives up') {
      await this.store.ask({ do: 'forceRelease', key }).reply;
    }
    if (first === 'shut down') throw shutDown.reason;
    if (first === 'aborted' && bug !== 'reports an abort as busy') throw signal?.reason;
    return { id, done: false };
  }

  private async bug(): Promise<Bug | undefined> {
    return (await this.store.ask({ do: 'bug', key: '' }).reply).bug;
  }

  private busy(key: string, waited: number, bug: Bug | undefined): Error {
    const context = {
      key: bug === 'does not name the key in its errors' ? undefined : key,
      strategy: this.strategy,
    };
    return bug === 'says "unavailable" instead of "busy"'
      ? new LockUnavailableError('it is taken', context)
      : new LockBusyError({ ...context, waited });
  }
}

function buggyWaitTime(waitTime: number, bug: Bug | undefined): number {
  if (bug === 'waits for ever' && waitTime > 0) return Infinity;
  return bug === 'gives up too early' ? waitTime / 100 : waitTime;
}

interface LeaseTerms {
  readonly key: string;
  readonly token: number;
  readonly ttl: number;
  readonly endsAt: number;
  readonly bug: Bug | undefined;
}

/** Milliseconds by which the bug delays an extension. */
const LATE = 5;

let releases = 0;

class ReferenceLease implements StrategyLease {
  readonly key: string;
  private readonly loss = new AbortController();
  private readonly renewal: NodeJS.Timeout;
  private end: NodeJS.Timeout | undefined;
  private endsAt = 0;
  private isOver = false;

  constructor(
    private readonly store: StoreConnection,
    private readonly terms: LeaseTerms,
    readonly token: number | undefined,
    private readonly onOver: () => void,
  ) {
    const { key, ttl, endsAt, bug } = terms;
    this.key = key;
    this.lastUntil(endsAt);
    this.renewal = setInterval(() => {
      if (bug !== 'does not renew') void this.extend(ttl).catch(() => undefined);
    }, ttl / 3).unref();
  }

  get signal(): AbortSignal {
    return this.loss.signal;
  }

  get remaining(): number {
    return this.isOver ? 0 : Math.max(0, this.endsAt - performance.now());
  }

  async extend(duration: number): Promise<void> {
    const { key, token, bug } = this.terms;
    if (this.isOver && bug !== 'extends a lost lease') throw this.lostError();
    const sentAt = performance.now();
    const lease = Math.max(duration, this.terms.ttl);
    if (bug === 'brings a released lock back by a late extension') await pause(LATE);
    const { done } = await this.store.ask({ do: 'extend', key, token, duration: lease }).reply;
    if (done) return this.lastUntil(sentAt + lease);
    if (bug === 'extends a lost lease') return;
    this.lose();
    throw this.lostError();
  }

  async release(): Promise<void> {
    const { key, token, bug } = this.terms;
    const wasReleased = this.isOver && !this.signal.aborted;
    if (wasReleased && bug === 'fails on a second release') throw new Error('It was released before.');
    this.stop();
    releases += 1;
    if (bug === 'forgets every hundredth release' && releases % 100 === 0) return;
    if (bug === 'aborts its signal when it releases') this.lose();
    const { done } = await this.store.ask({ do: 'release', key, token }).reply;
    if (!done && !wasReleased && bug === 'fails on a late release')
      throw new Error('It belongs to another holder.');
  }

  private lastUntil(end: number): void {
    if (this.isOver) return;
    clearTimeout(this.end);
    this.endsAt = end;
    this.end = setTimeout(() => this.lose(), end - performance.now()).unref();
  }

  private lose(): void {
    this.stop();
    if (this.terms.bug !== 'never aborts its signal') this.loss.abort(this.lostError());
  }

  private stop(): void {
    this.isOver = true;
    clearInterval(this.renewal);
    clearTimeout(this.end);
    this.onOver();
  }

  private lostError(): Error {
    return new LockLostError('its lease is over', { key: this.key });
  }
}

/** A client of the store. It finds the call of a reply by its number. */
export class StoreConnection {
  private readonly pending = new Map<number, (reply: StoreReply) => void>();
  private readonly socket: Socket;
  private lastId = Math.floor(Math.random() * 1_000_000) * 1_000_000;

  constructor(port: number) {
    this.socket = connect(port, '127.0.0.1');
    onLine(this.socket, (line) => {
      const reply = JSON.parse(line) as StoreReply;
      this.pending.get(reply.id)?.(reply);
      this.pending.delete(reply.id);
    });
  }

  ask(command: Omit<StoreCommand, 'id'>): { readonly id: number; readonly reply: Promise<StoreReply> } {
    this.lastId += 1;
    const id = this.lastId;
    const reply = new Promise<StoreReply>((resolve) => this.pending.set(id, resolve));
    this.socket.write(`${JSON.stringify({ id, ...command })}\n`);
    return { id, reply };
  }

  async close(): Promise<void> {
    if (this.socket.destroyed) return;
    this.socket.destroy();
    await once(this.socket, 'close');
  }
}

function newController(): AbortController {
  const controller = new AbortController();
  // Every waiter adds a listener.
  setMaxListeners(0, controller.signal);
  return controller;
}
