/** The plain data that describes a call before it has its locks. The executor and the features share these types. */
import type { LockOptions } from '../../contracts/options/lock-options.js';
import type { LockEvent } from '../../contracts/lock-events.js';
import type { LockRequest, LockStrategy, StrategyLease } from '../../contracts/lock-strategy.js';

/**
 * The label of every leader's call, in events and in lists of locks. It is also a part of the format of reports and notices, in which
 * nothing else marks a leader. So it can't be reworded.
 */
export const LEADER_LABEL = 'LockService.lead';

/** Whether a holder or waiter that a process has reported is a leader, or waits to become one. */
export function isLeaderReport(call: { readonly label?: string } | undefined): boolean {
  return call?.label === LEADER_LABEL;
}

/** Describes one call that wants locks, as a decorator or `LockService` passes it to the executor. */
export interface CallSpec {
  /** The resolved keys, in any order. */
  readonly keys: readonly string[];
  /** The name of the calling method, for messages: `StockService.decrease`. */
  readonly label: string;
  /** For `@Leader`: the name of the decorated method. `label` doesn't tell it, because all leaders have the label `LockService.lead`. */
  readonly method?: string;
  /** True for the call of a leader election, which holds its lock, or waits for it, for as long as it can. */
  readonly isLeader?: boolean;
  /** The key template as written in the decorator: `stock:<id>`. */
  readonly template?: string;
  /** The options of the call, already checked. */
  readonly options: LockOptions;
  /** The arguments of a locked method. One of them may be the `tx` or entity manager of a transaction, which the call then joins. */
  readonly args?: readonly unknown[];
  /** Cancels the wait for the locks when it aborts. */
  readonly signal?: AbortSignal;
  /** True for a call of `LockService.observe()`. Its `transaction: false` was set by the library, and not by the user. */
  readonly isStream?: boolean;
  /** Present for a method with `batch`, whose call may share a run with other calls. */
  readonly batch?: BatchPart;
  /**
   * Where the event comes from, if the locked method is an event handler. Its sender won't retry the event, so the call may wait longer.
   */
  readonly eventSource?: EventSource | undefined;
  /**
   * The state of an event handler's wait for its locks, which can last minutes and include retries (`EventWaits`). Absent for other calls.
   */
  readonly wait?: EventWait;
  /** Whether the method has `@ExclusiveJob` or a schedule. Undefined unless the method has `whenBusy: 'skip'`. */
  readonly isJob?: boolean | undefined;
  /**
   * True for a scheduled job that seems to use the same few keys at every run (see `FixedKeys`). If the job has `holdAtLeast`,
   * `redisLock()` can afford to remember all those locks, and to restore them if Redis loses its data.
   */
  readonly hasFixedJobKeys?: boolean;
  /**
   * Decides whether a scheduled job requests its lock again after the given error. Present only if this server has reserved the job's
   * current run. The other servers skip that run, so it would be lost without a retry.
   */
  readonly retriesAfter?: ((refusal: unknown) => Promise<boolean>) | undefined;
}

/** Where an event comes from. `process` is an in-process event, which an HTTP request may be awaiting through `emitAsync()`. */
export type EventSource = 'broker' | 'gateway' | 'queue' | 'process';

/** The state of one event's wait for its locks, which lasts across all retries. */
export interface EventWait {
  /** The event's first key, and the name of that key's strategy. Events with the same key and strategy run in order of arrival. */
  readonly key: string;
  readonly strategy: string;
  /** A sequence number that rises with each arriving event. */
  readonly order: number;
  readonly source: EventSource | undefined;
  /** When the event arrived, by `performance.now()`. */
  readonly since: number;
  /** Whether the event waits for minutes and retries after a failure, because no option of its handler limits the wait. */
  readonly isPatient: boolean;
  /** Whether a strategy has already rejected the event once because of the shutdown. */
  wasRejected: boolean;
}

/** A method with `batch`. */
export interface BatchMethod {
  readonly maxItems: number;
  /** Runs the method once. Resolves to one result per item, or rejects. */
  run(self: object, otherArgs: readonly unknown[], items: readonly unknown[]): Promise<readonly unknown[]>;
}

/** What one call of a method with `batch` contributes to a shared run. */
export interface BatchPart {
  readonly method: BatchMethod;
  readonly self: object;
  /** The call's arguments without the last one, which is the list of items. */
  readonly otherArgs: readonly unknown[];
  /** The list that the caller has passed as the last argument. It is a copy, so later changes to that list have no effect. */
  readonly items: readonly unknown[];
  /** Called just before the batch that includes this call runs the method. */
  readonly onBegin?: () => void;
}

/** A call's request for one of its keys, with everything that the acquirer, the features and the diagnostics need to know about it. */
export interface KeyRequest {
  readonly call: CallSpec;
  readonly event: LockEvent;
  readonly request: LockRequest;
  readonly strategy: LockStrategy;
  /** The id of the call's distributed trace, if the application's `LockInstrumentation` provides one. */
  readonly trace: string | undefined;
  /** Present for an event handler, which may wait minutes for this lock and retry (`EventWaits`). Has the state of that wait. */
  readonly wait?: EventWait;
  /** Present if the call prefetches its keys. The request then goes to this object instead of the strategy: see `key-prefetch.ts`. */
  readonly prefetch?: { acquire(strategy: LockStrategy, request: LockRequest): Promise<StrategyLease> };
}
