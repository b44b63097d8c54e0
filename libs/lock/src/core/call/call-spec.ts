import type { LockOptions } from '../../contracts/options/lock-options.js';
import type { LockEvent } from '../../contracts/lock-events.js';
import type { LockRequest, LockStrategy, StrategyLease } from '../../contracts/lock-strategy.js';

/** One call that wants locks: of a locked method, or of `LockService`. */
export interface CallSpec {
  /** The resolved keys, in any order. */
  readonly keys: readonly string[];
  /** The method that calls, for messages: `StockService.decrease`. */
  readonly label: string;
  /** The method with `@Leader`. The label of its call is that of every leader. */
  readonly method?: string;
  /** The key as it stands on the method: `stock:<id>`. */
  readonly template?: string;
  /** The options of the call, already checked. */
  readonly options: LockOptions;
  /** The arguments of a locked method. One of them may be the handle of a transaction. */
  readonly args?: readonly unknown[];
  /** Ends the waiting. */
  readonly signal?: AbortSignal;
  /** Set by `observe()`, which switches the option `transaction` off by itself. */
  readonly isStream?: boolean;
  /** Present if it may share a run with other calls. */
  readonly batch?: BatchPart;
  /** Set if its method handles an event, so that no caller tries again after a refusal. */
  readonly eventSource?: EventSource | undefined;
  /** Present while such a call waits as an event: see `EventWaits`. */
  readonly wait?: EventWait;
  /** Whether its method has `@ExclusiveJob` or a schedule. Undefined unless a method with `whenBusy: 'skip'` calls. */
  readonly isJob?: boolean | undefined;
  /** Whether it is the call of a job, and its keys are among that job's first 100. */
  readonly hasFixedJobKeys?: boolean;
  /** Present for the run of a claimed tick. Resolves to whether the call asks the strategy again after this refusal. */
  readonly asksAgain?: ((refusal: unknown) => Promise<boolean>) | undefined;
}

/** Where an event comes from. A request may await an event of the source `process`, as by `emitAsync()`. */
export type EventSource = 'broker' | 'gateway' | 'queue' | 'process';

/** One event, over all its attempts. */
export interface EventWait {
  /** Its first key, and the name of that key's strategy. Events with the same ones keep their order. */
  readonly key: string;
  readonly strategy: string;
  /** Rises in order of arrival. */
  readonly order: number;
  readonly source: EventSource | undefined;
  /** When it came, by `performance.now()`. */
  readonly since: number;
  /** Whether it asks again after a failure, because no option limits its wait. */
  readonly isPatient: boolean;
  /** Whether a strategy has rejected it because of the shut-down. */
  wasRejected: boolean;
}

/** A method with `batch`. */
export interface BatchMethod {
  readonly maxItems: number;
  /** Runs it once. Resolves to one result per item, or rejects. */
  run(self: object, others: readonly unknown[], items: readonly unknown[]): Promise<readonly unknown[]>;
}

/** What one call brings to a run. */
export interface BatchPart {
  readonly method: BatchMethod;
  readonly self: object;
  /** The arguments before the list. */
  readonly others: readonly unknown[];
  /** The list, as it was when the call was made. */
  readonly items: readonly unknown[];
  /** Called just before the method runs with these items. */
  readonly onBegin?: () => void;
}

/** What is known of a call when it begins to wait for a lock. */
export interface KeyRequest {
  readonly call: CallSpec;
  readonly event: LockEvent;
  readonly request: LockRequest;
  readonly strategy: LockStrategy;
  /** The trace that the call belongs to. */
  readonly trace: string | undefined;
  /** Present if it waits for this lock as an event. */
  readonly wait?: EventWait;
  /** Present if the call takes keys ahead, and so asks this in place of the strategy: see `key-prefetch.ts`. */
  readonly ahead?: { acquire(strategy: LockStrategy, request: LockRequest): Promise<StrategyLease> };
}
