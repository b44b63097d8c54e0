import type { LockRequest, StrategyLease } from './lock-strategy.js';

/** Asks a strategy for one lock. */
export type AskStore = (request: LockRequest) => Promise<StrategyLease>;

/** The call of a request. That request is for the first of its keys. */
export interface WaitingCall {
  readonly keys: readonly string[];
  readonly strategy: string;
}

/** A data source that has stopped answering, as a call sees it. `transactions/outage-watch.ts` has the rules. */
export interface Outage {
  /** Milliseconds that a call waits for its transaction to begin. */
  readonly waitTime: number;
  /**
   * Asks the store once the database answers again.
   *
   * @throws {LockUnavailableError} it has not answered in time.
   */
  askAfterwards(request: LockRequest, call: WaitingCall, ask: AskStore): Promise<StrategyLease>;
}
