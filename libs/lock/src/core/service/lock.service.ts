/**
 * The public API for locks without the decorator. `callOf` turns the arguments of a method that locks into a call for `LockExecutor`.
 * Read `run` and `callOf` first. The methods from `list` on take no lock.
 */
import { Observable } from 'rxjs';
import type { ForgetJobOptions, JobListOptions, JobRecord } from '../../contracts/job-record.js';
import type { OptionNames } from '../../contracts/options/unknown-option-check.js';
import {
  LOCK_OPTIONS,
  readLockOptions,
  readOptionalDuration,
  resolveLockOptions,
  type LockOptions,
  type OptionList,
} from '../../contracts/options/lock-options.js';
import { LockBusyError, LockConfigurationError, LockUnavailableError } from '../../contracts/lock-error.js';
import type { LockEvents } from '../../contracts/lock-events.js';
import { checkKey } from '../../contracts/keys/lock-key.js';
import type { LockList, LockListOptions } from '../../contracts/lock-list.js';
import type { LockStrategyProvider } from '../execution/lock-strategy.provider.js';
import type { LockState, LockStrategy } from '../../contracts/lock-strategy.js';
import { parseSettings, isUnset, type Settings } from '../../contracts/options/text-settings.js';
import { storedKey } from '../../contracts/keys/stored-key.js';
import { forgetJob, listJobs } from '../features/jobs/job-records.js';
import { LeaderElection, DEFAULT_RETRY_DELAY_MS, noLeadInTransaction } from './leader-election.js';
import { namesRowIn } from '../call/call-keys.js';
import { hasToken, readToken, tokensUnchecked, type ForceReleaseOptions } from './force-release-options.js';
import { checkValues } from './missing-key-value-check.js';
import type { Lease } from '../call/lease.js';
import type { CallSpec } from '../call/call-spec.js';
import type { LockRuntime } from '../runtime/lock-runtime.js';
import { observeLocked } from './locked-stream.js';

/** {@link LockOptions} for work without the decorator. */
export interface LockRunOptions<Result = unknown> extends LockOptions<Result> {
  /** Ends the waiting: the call then rejects with the signal's reason. Work that runs goes on. */
  readonly signal?: AbortSignal;
}

/** Like {@link LockRunOptions}, but numbers and switches may also be text, such as `'30s'` or `'false'`. */
export type RunSettings<Result> = Settings<Omit<LockRunOptions, 'whenBusy'>> &
  Pick<LockRunOptions<Result>, 'whenBusy'>;

/** The options of {@link LockService.acquire}: see {@link LockOptions}. */
export type LockAcquireOptions = Pick<
  LockRunOptions,
  'strategy' | 'waitTime' | 'ttl' | 'holdAtMost' | 'holdAtLeast' | 'limit' | 'shared' | 'normalize' | 'signal'
>;

/** How a process applies for leadership. All durations are milliseconds. */
export interface LeadOptions {
  /** The name of a strategy of `forRoot`. All processes must share its store, or each of them becomes a leader. */
  readonly strategy?: string;
  /**
   * How long a crashed, paused or disconnected leader keeps the others from leading.
   *
   * @defaultValue the `ttl` of the module's `defaults`, else 10000
   */
  readonly ttl?: number;
  /**
   * How long to wait before trying to become the leader again, after the work failed, the lock was lost or the store could not be reached.
   *
   * @defaultValue 1000
   */
  readonly retryDelay?: number;
  /** With `false`, the key is locked as it was typed: see {@link LockOptions.normalize}. */
  readonly normalize?: boolean;
  /** Ends the leadership or the wait for it: the work's signal aborts, and `lead` resolves when the work has ended. */
  readonly signal?: AbortSignal;
}

/** The dependencies of {@link LockService}. */
export interface LockServiceParts {
  readonly runtime: LockRuntime;
  readonly strategies: LockStrategyProvider;
  readonly events: LockEvents;
  /** Lists the locks of all processes. */
  readonly list: (options: LockListOptions) => Promise<LockList>;
  /** Lets `jobs()` and `forgetJob()` first bring the stored records of this application's scheduled jobs up to date. */
  readonly jobs?: {
    /**
     * Writes what this process has not yet stored about its jobs, such as a finished run. Resolves when that is done, or after a second.
     */
    flush(): Promise<void>;
  };
}

/**
 * Locks without the decorator. Put `escapeSegment(value)` around user input, because a key with a control character is refused.
 *
 * @publicApi
 */
export class LockService {
  constructor(private readonly app: LockServiceParts) {}

  /**
   * Runs work inside a lock, or several.
   *
   * @throws {LockBusyError} the lock was not free within `waitTime`, unless `whenBusy` says otherwise.
   * @throws {LockUnavailableError} the store can't be reached, unless `whenUnavailable` says otherwise.
   * @throws {LockLostError} the lock was lost while the work ran. `whenLost: 'ignore'` prevents that, except in a transactional
   *   call, whether that begins its transaction or joins one.
   */
  async run<T>(
    key: string | readonly string[],
    work: (lease: Lease) => Promise<T> | T,
    options: RunSettings<T> & { readonly whenBusy: 'skip' },
  ): Promise<T | undefined>;
  async run<T>(
    key: string | readonly string[],
    work: (lease: Lease) => Promise<T> | T,
    options?: RunSettings<T>,
  ): Promise<T>;
  async run<T>(
    key: string | readonly string[],
    work: (lease: Lease) => Promise<T> | T,
    options: RunSettings<T> = {},
  ): Promise<T> {
    if (typeof work !== 'function') {
      throw new LockConfigurationError(
        `LockService.run takes the work as its second argument, but got a value of type ${typeof work}. ` +
          'Write run(keys, work, options), such as run(keys, () => …, { ttl: 5000 }).',
      );
    }
    const call = callOf(this.app, 'run', key, options);
    this.app.runtime.optionChecks.checkChoice(call);
    return this.app.runtime.executor.run(call, work);
  }

  /**
   * Takes a lock, or several, until the lease is released.
   *
   * @throws {LockBusyError} the lock was not free within `waitTime`.
   * @throws {LockUnavailableError} the store can't be reached.
   */
  async acquire(key: string | readonly string[], options: Settings<LockAcquireOptions> = {}): Promise<Lease> {
    return this.app.runtime.executor.acquire(callOf(this.app, 'acquire', key, options));
  }

  /**
   * Takes a lock if it is free within `waitTime`, which is 0 unless given.
   *
   * @returns null when another call holds it.
   * @throws {LockUnavailableError} the store can't be reached.
   */
  async tryAcquire(
    key: string | readonly string[],
    options: Settings<LockAcquireOptions> = {},
  ): Promise<Lease | null> {
    try {
      const waitTime = isUnset(options.waitTime) ? 0 : options.waitTime;
      return await this.app.runtime.executor.acquire(
        callOf(this.app, 'tryAcquire', key, options, { ...options, waitTime }),
      );
    } catch (error) {
      if (error instanceof LockBusyError) return null;
      throw error;
    }
  }

  /**
   * Runs work in only one process at a time, the leader. The process leads until the work ends. For work that subscribes to something and
   * then returns, use `@Leader`. If the work fails, the process tries to become the leader again.
   *
   * The work's signal aborts when the leadership ends for any reason, at the latest when another process may lead.
   *
   * Resolves when the work is done, the option `signal` aborts, or the application shuts down. Don't await it in `onModuleDestroy`, because
   * the work is stopped only after those hooks.
   *
   * Use a strategy that all processes share and that doesn't lock inside a transaction, such as `redisLock()`. The `holdAtMost` and
   * `holdAtLeast` of the module's `defaults` don't apply to a leader.
   *
   * @throws {LockConfigurationError} an option is invalid.
   */
  async lead(
    key: string,
    work: (signal: AbortSignal, lease: Lease) => Promise<void>,
    options: Settings<LeadOptions> = {},
  ): Promise<void> {
    const { retryDelay, signal: given, ...lockOptions } = options;
    checkKey(key);
    const {
      label,
      signal,
      options: checked,
    } = callOf(this.app, 'lead', key, options, {
      ...lockOptions,
      signal: given,
      waitTime: Infinity,
    });
    const strategy = this.app.strategies.nameFor(key, checked.strategy);
    if (this.app.strategies.get(strategy).locksInTransaction === true)
      throw noLeadInTransaction(label, strategy);
    const delay = readOptionalDuration(label, 'retryDelay', retryDelay) ?? DEFAULT_RETRY_DELAY_MS;
    const candidate = { key, label, options: checked, retryDelay: delay, signal, hasCaller: true, work };
    return new LeaderElection(this.app, candidate).run();
  }

  /**
   * Subscribes to a stream inside a lock. The lock is held until the stream completes, fails or is unsubscribed from. The stream fails when
   * the lock is lost. Unsubscribing also cancels the wait for the lock.
   *
   * The stream can't have a transaction of its own, because a subscriber could cut that transaction off halfway. So this method refuses
   * `typeormLock()`, and needs `transaction: false` if the module's `defaults` ask for a transaction.
   */
  observe<T>(
    key: string | readonly string[],
    source: (lease: Lease) => Observable<T>,
    options?: Settings<LockAcquireOptions> & { readonly transaction?: false },
  ): Observable<T>;
  /**
   * Subscribes to a stream inside a lock. This overload lets you pass an options object that you also use for other calls, and whose
   * `transaction` is therefore not typed as `false`.
   */
  observe<T>(
    key: string | readonly string[],
    source: (lease: Lease) => Observable<T>,
    options?: Settings<LockAcquireOptions>,
  ): Observable<T>;
  observe<T>(
    key: string | readonly string[],
    source: (lease: Lease) => Observable<T>,
    options: Settings<LockAcquireOptions> = {},
  ): Observable<T> {
    return new Observable<T>((subscriber) => {
      const unsubscribed = new AbortController();
      const given = this.app.runtime.optionChecks.readSignal('LockService.observe', options.signal);
      const signal = given ? AbortSignal.any([given, unsubscribed.signal]) : unsubscribed.signal;
      const call = callOf(this.app, 'observe', key, options, { ...options, transaction: false, signal });
      observeLocked(this.app.runtime.executor, call, {
        source,
        subscriber,
        unsubscribed: unsubscribed.signal,
      });
      return () =>
        unsubscribed.abort(
          new Error(`The stream inside the lock on "${String(key)}" was unsubscribed from.`),
        );
    });
  }

  /**
   * Lists the locks that calls hold or wait for now. Locks in trouble, such as stuck ones, come first.
   *
   * The list always has the calls of this process. What it shows of other processes depends on the strategy: all calls with `redisLock()`,
   * the held locks with `sqlLock()`, and the locks in trouble with `typeormLock()`.
   *
   * @example
   * ```ts
   * const { locks } = await this.locks.list({ limit: 20 });
   * const stuck = locks.filter(({ trouble }) => trouble === 'stuck');
   * ```
   */
  list(options: Settings<LockListOptions> = {}): Promise<LockList> {
    return awaitQuery(this.app, this.app.list(parseSettings<LockListOptions>(options, { limit: 'number' })));
  }

  /**
   * The records of all scheduled jobs that use the store, also those of other processes, in the order of their keys.
   * `redisLock()`, `sqlLock()` and `memoryLock()` keep them. `memoryLock()` holds in one process only.
   *
   * @example
   * ```ts
   * const inTrouble = (await this.locks.jobs()).filter(({ status }) => status !== 'fine');
   * ```
   *
   * @throws {LockUnavailableError} a store can't be reached.
   * @throws {LockConfigurationError} the table of the records is missing, or the named strategy keeps none.
   */
  async jobs(options: JobListOptions = {}): Promise<readonly JobRecord[]> {
    await this.app.jobs?.flush();
    return awaitQuery(this.app, listJobs(this.app.strategies, options));
  }

  /**
   * Deletes the stored record of a scheduled job that was removed from the application. If the job still exists, it gets a new record at
   * its next start or run.
   *
   * @returns whether there was a record.
   * @throws {LockUnavailableError} a store can't be reached.
   */
  async forgetJob(key: string, options: ForgetJobOptions = {}): Promise<boolean> {
    await this.app.jobs?.flush();
    return awaitQuery(this.app, forgetJob(this.app.strategies, key, options));
  }

  /**
   * The holders and waiters of a lock. Pass the `strategy` and `normalize` of its calls, if they have them.
   *
   * @throws {LockConfigurationError} the strategy can't tell them.
   */
  async inspect(
    key: string,
    options: Pick<ForceReleaseOptions, 'strategy' | 'normalize'> = {},
  ): Promise<LockState> {
    const [strategy, stored] = this.lockOf('inspect', key, options);
    if (strategy.inspect === undefined) throw unsupported('inspect', key);
    return { ...(await awaitQuery(this.app, strategy.inspect(stored))), key };
  }

  /**
   * Takes a lock away from its holder. This is for emergencies, because the holder may still be running. The holder's signal aborts as soon
   * as its process notices the loss.
   *
   * With a `token`, only the holder with that `lease.token` loses the lock. So another process can safely end that holder's lock, even late
   * or twice. With `sqlLock()`, the release can take 150 ms, and has one rare exception: see `docs/reference/lock-service.md`.
   *
   * @returns whether a call held the lock. With a `token`, whether that holder did.
   * @throws {LockConfigurationError} the strategy doesn't support this, the token is invalid, or there is an unknown option and no token.
   *   Nothing was released.
   * @throws {LockUnavailableError} the store did not answer. The lock may have been released.
   */
  async forceRelease(key: string, options: ForceReleaseOptions = {}): Promise<boolean> {
    const isByToken = hasToken(options);
    const [strategy, stored] = this.lockOf('forceRelease', key, options);
    const releasing = isByToken
      ? strategy.forceReleaseByToken?.(stored, readToken(key, options.token))
      : strategy.forceRelease?.(stored);
    if (releasing === undefined) throw isByToken ? tokensUnchecked(key) : unsupported('forceRelease', key);
    return awaitQuery(this.app, releasing);
  }

  private lockOf(method: string, key: string, given: ForceReleaseOptions): [LockStrategy, stored: string] {
    checkKey(key);
    const written = readLockOptions<LockOptions>({ normalize: given.normalize }, `LockService.${method}`);
    const { strategies, runtime } = this.app;
    const options = resolveLockOptions(written, runtime?.defaults);
    const strategy = strategies.get(strategies.nameFor(key, given.strategy));
    return [strategy, namesRowIn(strategy, key) ? key : storedKey(key, options)];
  }
}

function unsupported(method: string, key: string): LockConfigurationError {
  return new LockConfigurationError(
    `The strategy that locks "${key}" has no ${method}. Implement it in that LockStrategy.`,
    { key },
  );
}

/**
 * Awaits a query to the store that takes no lock, such as `inspect`. During the shutdown, a closed store fails like one that is down. Its
 * error is then replaced, because it would blame a healthy server.
 */
async function awaitQuery<T>({ runtime }: Partial<LockServiceParts>, query: Promise<T>): Promise<T> {
  try {
    return await query;
  } catch (error) {
    // A subclass of `LockUnavailableError` is kept, because it comes from a custom strategy, and the
    // application may catch it by its class.
    const isPlain = error instanceof LockUnavailableError && error.name === LockUnavailableError.name;
    if (!isPlain || !runtime?.shutdown?.isClosing) throw error;
    throw new LockUnavailableError(
      'the application is shutting down, which closes its connections. ' +
        'Await this call in beforeApplicationShutdown at the latest, or before close().',
      { key: error.key, strategy: error.strategy, cause: error.cause },
    );
  }
}

const ACQUIRE_OPTIONS: OptionNames<LockAcquireOptions> = {
  waitTime: true,
  ttl: true,
  holdAtMost: true,
  holdAtLeast: true,
  strategy: true,
  normalize: true,
  limit: true,
  shared: true,
  signal: true,
};

/** The option names that each locking method of `LockService` accepts. */
const OPTIONS = {
  run: { ...LOCK_OPTIONS, signal: true } satisfies OptionNames<LockRunOptions>,
  acquire: ACQUIRE_OPTIONS,
  tryAcquire: ACQUIRE_OPTIONS,
  observe: { ...ACQUIRE_OPTIONS, transaction: true },
  lead: {
    strategy: true,
    ttl: true,
    retryDelay: true,
    normalize: true,
    signal: true,
  } satisfies OptionNames<LeadOptions>,
} satisfies Record<string, OptionList>;

/**
 * Validates the arguments of a `LockService` method, and builds the call for the executor.
 *
 * @param completed - the caller's options, plus those that the method itself sets
 */
function callOf(
  { runtime }: LockServiceParts,
  method: keyof typeof OPTIONS,
  key: string | readonly string[],
  written: Settings<LockRunOptions>,
  completed: Settings<LockRunOptions> = written,
): CallSpec {
  const { signal, ...settings } = completed;
  const label = `LockService.${method}`;
  const options = readLockOptions<LockOptions>(settings, label, OPTIONS[method]);
  const call = {
    keys: Array.isArray(key) ? (key as readonly string[]) : [key as string],
    label,
    options,
    signal: runtime.optionChecks.readSignal(label, signal),
  };
  checkValues(call);
  runtime.optionChecks.check(label, written);
  if (method !== 'run')
    runtime.optionChecks.checkTransaction(call, written.transaction, method === 'observe');
  return call;
}
