/**
 * Runs this process's part in the leader election for one key, for `LockService.lead` and `@Leader`. A *term* is one uninterrupted period
 * as the leader.
 *
 *     wait for the lock ──► term: the work runs ──► its signal aborts ──► the work ends ──► release
 *         ▲                                                                                   │
 *         └────────────────── pause, if the lock was lost or the work failed ◄────────────────┘
 *
 * - The signal of a term aborts however the term ends, and before the release. So the work's listeners stop before the next leader starts.
 * - No term begins once the application has begun to destroy its providers.
 * - The work never gets a signal that has aborted already, because its listeners would never be called.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import {
  LockBusyError,
  LockConfigurationError,
  LockLostError,
  LockShutdownError,
} from '../../contracts/lock-error.js';
import { eventOf, type LockEvent, type LockEventMap, type LockEvents } from '../../contracts/lock-events.js';
import { printable } from '../../contracts/keys/lock-key.js';
import type { LockOptions } from '../../contracts/options/lock-options.js';
import { logFailure } from '../../utils/log-failure.js';
import { Logger } from '../../utils/logger.js';
import type { LockStrategyProvider } from '../execution/lock-strategy.provider.js';
import { LEADER_LABEL } from '../call/call-spec.js';
import type { Lease } from '../call/lease.js';
import type { LockRuntime } from '../runtime/lock-runtime.js';

export const DEFAULT_RETRY_DELAY_MS = 1_000;

export function noLeadInTransaction(label: string, strategy: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} can't lead with the strategy "${strategy}", whose lock is a transaction: its writes would stay ` +
      "uncommitted while it leads. Add strategies: { leaders: sqlLock({ dataSource: 'default', resources: ['leader'] }) } " +
      "to LockModule.forRoot, with sqlLock from 'nestjs-distributed-lock/sql', and begin the leader's key with 'leader:'. " +
      'If this leader already runs with another strategy, stop all servers for that change, or two leaders ' +
      'will run at once.',
    { strategy },
  );
}

/** The dependencies of a {@link LeaderElection}. */
export interface LeaderElectionParts {
  readonly runtime: LockRuntime;
  readonly strategies: LockStrategyProvider;
  readonly events: LockEvents;
}

/** The work that should run while this process leads, with its key and options, which are already validated. */
export interface Candidate {
  readonly key: string;
  /** For logs and events: `PriceFeed.listen`. */
  readonly label: string;
  readonly template?: string;
  readonly options: LockOptions;
  readonly retryDelay: number;
  /** Ends this process's part in the election when it aborts, as the shutdown does. */
  readonly signal: AbortSignal | undefined;
  /**
   * Whether some code awaits the election, and so can get its errors. True for `LockService.lead`. False for `@Leader`, where nobody would
   * see an error, so no error ends the election.
   */
  readonly hasCaller: boolean;
  readonly work: (signal: AbortSignal, lease: Lease) => Promise<void>;
}

type Ending = Pick<LockEventMap['leadershipEnded'], 'reason' | 'error'>;

export class LeaderElection {
  private readonly logger = new Logger('DistributedLock');
  /** Aborts to end this process's current leadership: when the caller's signal aborts, or in Nest's `beforeApplicationShutdown`. */
  private readonly stop: AbortSignal;
  /** Aborts to end this process's wait to become the leader. It aborts with {@link stop}, or sooner, as soon as the shutdown begins. */
  private readonly withdrawal: AbortSignal;
  /** The quoted key, for log messages. */
  private readonly quotedKey: string;

  constructor(
    private readonly app: LeaderElectionParts,
    private readonly candidate: Candidate,
  ) {
    const { signal: draining, elections } = app.runtime.shutdown;
    this.stop = candidate.signal === undefined ? draining : AbortSignal.any([candidate.signal, draining]);
    this.withdrawal = AbortSignal.any([this.stop, elections]);
    this.quotedKey = `"${printable(candidate.key)}"`;
  }

  /** Resolves when the work has finished, or when the election was stopped and the work has ended. */
  async run(): Promise<void> {
    const { withdrawal: signal, quotedKey } = this;
    const { key, label, template, options, retryDelay, hasCaller } = this.candidate;
    const call = {
      keys: [key],
      label: LEADER_LABEL,
      isLeader: true,
      method: label === LEADER_LABEL ? undefined : label,
      options: { ...options, waitTime: Infinity },
      template,
      signal,
    };
    let isFirst = true;
    while (!signal.aborted) {
      let lease: Lease | undefined;
      try {
        lease = await this.app.runtime.executor.acquireLeadership(call);
        isFirst = false;
        if (await this.runTerm(lease)) return;
      } catch (error) {
        // If the election was stopped, the error is expected, so return without logging it. A process that
        // leads goes on after `withdrawal` has aborted, so its errors are logged until `stop` aborts.
        const isStopped = lease === undefined ? signal.aborted : this.stop.aborted;
        if (isStopped || (hasCaller && error instanceof LockShutdownError)) return;
        // Only the first attempt throws a configuration error. A later one can't come from the options: the store may have restarted with a
        // wrong configuration, which can be corrected.
        if (hasCaller && isFirst && error instanceof LockConfigurationError) throw error;
        // oxlint-disable-next-line no-useless-assignment -- the next round of the loop reads it
        isFirst = false;
        // A `LockBusyError` is not logged, because it only means that another process leads. It happens only in tests with
        // `TestLocks.makeBusy`, because a real wait for the leadership never times out.
        const isFollower = lease === undefined && error instanceof LockBusyError;
        if (!isFollower)
          logFailure(
            this.logger,
            `Leading ${quotedKey} failed in ${label}; applying again in ${retryDelay} ms.`,
            error,
          );
      }
      // This timer is not unref'ed, so it keeps alive a process that does nothing but lead. If the signal aborts the sleep, the loop ends.
      await sleep(retryDelay, undefined, { signal }).catch(() => undefined);
    }
  }

  /**
   * Runs one term, and releases the lock. Resolves to true if the work has finished, and to false if the
   * process should try to lead again.
   */
  private async runTerm(lease: Lease): Promise<boolean> {
    await using held = lease;
    const { stop } = this;
    // The lease's signal aborts with a `LockLostError`. If the store is down, that happens within one `ttl`, when the lease expires.
    const lost = held.signal;
    if (this.withdrawal.aborted || lost.aborted) return false;

    const term = new AbortController();
    const event = this.eventOfTerm();
    const began = performance.now();
    const end = (ending: Ending, cause?: unknown): void => {
      if (term.signal.aborted) return;
      term.abort(cause);
      this.reportEnd({ ...event, ...ending, held: performance.now() - began });
    };
    const onLoss = (): void => end({ reason: 'lost', error: lost.reason }, lost.reason);
    const onStop = (): void => end({ reason: 'stopped' }, stop.reason);
    lost.addEventListener('abort', onLoss);
    stop.addEventListener('abort', onStop);
    try {
      this.logger.log(`${event.label} leads ${this.quotedKey} now.`);
      this.app.events.emit('leadershipGained', { ...event, token: held.token });
      // The work is awaited without a limit, even after the lock is lost. Only `@Leader` stops waiting for its method: see `leader-method-runner.ts`.
      if (!term.signal.aborted) await held.run(() => this.candidate.work(term.signal, held));
      if (held.isLost) end({ reason: 'lost', error: held.signal.reason }, held.signal.reason);
      end({ reason: 'finished' });
    } catch (error) {
      // Work that stops because its signal aborted may reject, which doesn't count as a failure.
      if (!term.signal.aborted) {
        end({ reason: 'failed', error });
        throw error;
      }
    } finally {
      lost.removeEventListener('abort', onLoss);
      stop.removeEventListener('abort', onStop);
    }
    return !held.isLost;
  }

  private eventOfTerm(): LockEvent {
    const { key, options } = this.candidate;
    return eventOf(this.candidate, key, this.app.strategies.nameFor(key, options.strategy));
  }

  private reportEnd(event: LockEventMap['leadershipEnded']): void {
    const { label, reason, error } = event;
    if (reason === 'lost') {
      const why = error instanceof LockLostError ? error.reason : String(error);
      this.logger.warn(`${label} lost the leadership of ${this.quotedKey}: ${why}. It applies again.`);
    } else {
      this.logger.log(`${label} no longer leads ${this.quotedKey}, because ${REASONS[reason]}.`);
    }
    this.app.events.emit('leadershipEnded', event);
  }
}

const REASONS = {
  finished: 'its work is done',
  failed: 'its work failed',
  stopped: 'it was stopped, or the application shuts down',
};
