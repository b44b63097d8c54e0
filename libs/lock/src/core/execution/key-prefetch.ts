/**
 * The option `takeAhead` of `redisLock()`. A call still goes through its keys one by one, each with its own events, span and errors.
 *
 *     key 1    is asked for as always, and the same round trip **looks** whether it and the next keys are free.
 *              Then the call **tries** those that looked free, up to the first busy one: in parallel, as non-waiting requests.
 *     key 2…   gets the answer to its try. After a refusal, or without a try, it begins again as key 1 did.
 *
 * A non-waiting request overtakes no waiter. A call that waits while it has a later key could deadlock. So it releases its tries
 * before it queues in the store, and when it pauses between two keys, as for a turn or for its instrumentation.
 */
import { setImmediate } from 'node:timers';
import { withTimeout } from '../../utils/with-timeout.js';
import { takesAhead, type KeyReader } from '../../contracts/internal/prefetching-strategy.js';
import { LockBusyError, LockShutdownError } from '../../contracts/lock-error.js';
import { releaseLease } from '../../contracts/lock-strategy.js';
import type { LockRequest, LockStrategy, StrategyLease } from '../../contracts/lock-strategy.js';
import type { LockedCall } from './locked-call.js';

/** Three keys would save one round trip only. */
const MIN_KEYS = 4;
const MAX_TRIES = 64;

/** How long a call that has its key waits for the rest of its look, because another node of a Cluster may be silent. */
const MAX_LOOK_WAIT_MS = 100;

export class KeyPrefetch {
  /** The position of the key that the call has come to. */
  private at = 0;
  private readonly tries = new Map<string, Promise<Answer>>();
  /** The keys that looked busy. A look ends before the next of them, so that busy keys cost few bytes. */
  private readonly busy = new Set<string>();
  /** Number of running calls of {@link acquire}. An instrumentation may ask twice. */
  private asking = 0;
  private pauseCheck: NodeJS.Immediate | undefined;
  private isOver = false;

  /** Undefined if the call goes one by one. Two non-waiting calls could each get a key that the other needs, and both fail. */
  static of(
    { keysToTake, options }: LockedCall,
    strategies: readonly LockStrategy[],
  ): KeyPrefetch | undefined {
    const isPlain = options.waitTime > 0 && options.holdAtLeast === 0 && options.limit === undefined;
    if (keysToTake.length < MIN_KEYS || !isPlain || !strategies.some(takesAhead)) return undefined;
    const keys = keysToTake.map(({ key }) => key);
    return new KeyPrefetch(keys, strategies);
  }

  private constructor(
    private readonly keys: readonly string[],
    private readonly strategies: readonly LockStrategy[],
  ) {}

  /** Stands in for `strategy.acquire(request)`. */
  async acquire(strategy: LockStrategy, request: LockRequest): Promise<StrategyLease> {
    const { key, signal } = request;
    const trying = this.tries.get(key);
    let abort = (): void => undefined; // The tries have no signal, because Node warns of more than ten listeners.
    const aborted = new Promise<Answer>((resolve) => (abort = () => resolve({})));
    signal?.addEventListener('abort', abort);
    this.asking += 1;
    try {
      if (trying === undefined || signal?.aborted === true) return await this.ask(strategy, request);
      const askedAt = performance.now();
      const { lease, error } = await Promise.race([aborted, trying]);
      if (lease !== undefined && this.tries.delete(key)) return lease;
      const waitTime = Math.max(0, request.waitTime - (performance.now() - askedAt));
      if (!(error instanceof LockBusyError)) this.end();
      // The shut-down rejects waiters only once. And a silent store has had its time.
      if (error instanceof LockShutdownError || (error !== undefined && waitTime === 0)) throw error;
      return await this.ask(strategy, { ...request, waitTime, isRestOfWait: true });
    } finally {
      signal?.removeEventListener('abort', abort);
      this.asking -= 1;
      this.pauseCheck ??= setImmediate(() => {
        this.pauseCheck = undefined;
        if (this.asking === 0 && this.tries.size > 0) this.end();
      });
    }
  }

  /** Releases the tries. If the call goes on, it takes its other keys one by one. */
  end(): void {
    this.isOver = true;
    this.release();
  }

  private async ask(strategy: LockStrategy, request: LockRequest): Promise<StrategyLease> {
    this.release();
    const at = (this.at = this.keys.indexOf(request.key, this.at));
    if (this.isOver || !takesAhead(strategy)) return strategy.acquire(request);
    const mayBeFree = (key: string, i: number): boolean =>
      this.strategies[at + i] === strategy && (i === 0 || !this.busy.has(key)) && strategy.isUnused(key);
    const keys = leading(this.keys.slice(at, at + 1 + MAX_TRIES), mayBeFree);
    // One try saves no round trip. But if a busy key has become free, its holder may have released the others, too.
    if (keys.length < 3 && !this.busy.has(keys[0])) return strategy.acquire(request);
    let free: readonly boolean[] | undefined;
    const look = Promise.all(keys.map((key) => strategy.looksFree(key))).then((all) => (free = all));
    const lease = await strategy.acquire(request);
    if (free === undefined) await withTimeout(MAX_LOOK_WAIT_MS, look);
    if (free === undefined) this.end();
    else if (!this.isOver) this.tryFreeKeys(strategy, request.ttl, keys, free);
    return lease;
  }

  private tryFreeKeys(reader: KeyReader, ttl: number, keys: string[], free: readonly boolean[]): void {
    if (free[0] && this.busy.has(keys[0])) this.busy.clear();
    for (const [i, key] of keys.entries()) if (!free[i]) this.busy.add(key);
    // If the first key was busy, the call has waited, and the look is too old.
    for (const key of leading(keys, (each, i) => free[i] && (i === 0 || reader.isUnused(each))).slice(1))
      this.tries.set(key, reader.acquire({ key, waitTime: 0, ttl, holdAtLeast: 0 }).then(granted, refused));
  }

  /** A try without an answer is released when that comes. If a release fails, the strategy repeats it, or the lock expires. */
  private release(): void {
    for (const each of this.tries.values())
      each.then(({ lease }) => lease && releaseLease(lease, false)).catch(() => undefined);
    this.tries.clear();
  }
}

type Answer = { readonly lease?: StrategyLease; readonly error?: Error };
const granted = (lease: StrategyLease): Answer => ({ lease });
const refused = (error: Error): Answer => ({ error });

function leading(keys: string[], isIn: (key: string, i: number) => boolean): string[] {
  const end = keys.findIndex((key, i) => !isIn(key, i));
  return end < 0 ? keys : keys.slice(0, end);
}
