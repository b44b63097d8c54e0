import { randomBytes } from 'node:crypto';
import { hostname } from 'node:os';
import type { Lease } from '../../../core/call/lease.js';
import { summarizeError } from '../../../core/diagnostics/error-summary.js';
import type { JobEventPayload } from '../../../core/features/jobs/job-record-reducer.js';
import type { StoredRun } from '../../../core/features/jobs/stored-job.js';
import type { Due } from '../../../core/features/jobs/tick.js';
import { watchCalls, type CallWatcher } from '../../../core/features/jobs/job-call-observer.js';

/**
 * The minimum time without a heartbeat after which a running job is considered dead. A running job regularly writes a heartbeat to the
 * store, and the timeout is normally the job's `ttl`. With a timeout below this minimum, a process that is merely busy would look dead.
 */
const MIN_TTL_MS = 1_000;

/** A scheduled job, as one of its runs sees it. The run calls `record` to write its state to the job's status record in the store. */
export interface RunRecorder {
  readonly label: string;
  readonly ttl: number;
  /**
   * The job's next scheduled time, or null if there is none. Undefined if a test has started the run with `fireTick`, outside the schedule.
   */
  next(): Due | null | undefined;
  record(event: JobEventPayload): Promise<void>;
}

/**
 * Follows one scheduled run of a job, and writes its state to the job's status record in the store. While the run lasts, a heartbeat
 * repeats `running`.
 *
 *     begin ──► running ──┬─ the key is held ──► skipped
 *               (with a   ├─ the call ends ────► succeeded, failed
 *               heartbeat)└─ the lock is lost ─► interrupted, also if the method goes on
 */
export class RecordedRun implements CallWatcher {
  readonly label: string;
  /** Resolves when the run has ended, and its outcome has been queued for writing to the store. */
  readonly ended: Promise<void>;
  retriesAfter: CallWatcher['retriesAfter'];
  private markEnded!: () => void;
  private readonly runInfo: Pick<StoredRun, 'id' | 'tick' | 'server' | 'startedAt' | 'overdueAt'>;
  private readonly ttl: number;
  private heartbeat: NodeJS.Timeout | undefined;
  private lease: Lease | undefined;
  private hasEntered = false;
  private isLost = false;
  private isSettled = false;
  /** Resolves when the locked call settles: to the call's error, or to undefined if the call has succeeded. */
  private call: Promise<{ readonly error: unknown } | undefined> | undefined;

  constructor(
    private readonly job: RunRecorder,
    tick: number,
    overdueAt: number | undefined,
  ) {
    this.label = job.label;
    this.ended = new Promise((resolve) => (this.markEnded = resolve));
    this.ttl = Math.max(job.ttl, MIN_TTL_MS);
    const server = { host: hostname(), pid: process.pid };
    this.runInfo = {
      id: randomBytes(9).toString('base64url'),
      tick,
      server,
      startedAt: Date.now(),
      overdueAt,
    };
  }

  /** Whether the locked call has settled or has released its locks, so that the run's outcome is about to be recorded. */
  get isEnding(): boolean {
    return this.isSettled || (this.lease?.isReleased === true && !this.lease.isLost);
  }

  /** Records the run as `running`, and starts the heartbeat. Resolves when that first write has succeeded or failed. */
  begin(): Promise<void> {
    this.heartbeat = setInterval(this.beat, this.ttl / 3).unref();
    return this.recordOutcome('running');
  }

  /** Calls the job's method, settles as the method does, and records the outcome afterwards. */
  async run(method: () => unknown, retriesAfter: CallWatcher['retriesAfter']): Promise<void> {
    this.retriesAfter = retriesAfter;
    let failure: { readonly error: unknown } | undefined;
    try {
      await watchCalls(this, method);
    } catch (error) {
      failure = { error };
      throw error;
    } finally {
      void this.end(failure).then(this.markEnded);
    }
  }

  called(result: Promise<unknown>): void {
    const settled = <T>(value: T): T => {
      this.isSettled = true;
      this.isLost ||= this.lease?.isLost === true;
      return value;
    };
    this.isSettled = false;
    this.call = result.then(
      () => settled(undefined),
      (error: unknown) => settled({ error }),
    );
  }

  entered(lease: Lease | undefined): void {
    // A decorator above the lock, such as a retry, may call the method again. Stop listening to the previous lease.
    this.lease?.signal.removeEventListener('abort', this.beat);
    this.hasEntered = true;
    this.lease = lease;
    lease?.signal.addEventListener('abort', this.beat);
  }

  /** Records the run as `interrupted`, because the run has lost its lock or the application is shutting down. */
  markInterrupted(): Promise<void> {
    this.isLost = true;
    this.stopBeating();
    return this.recordOutcome('interrupted');
  }

  private readonly beat = (): void => {
    void (this.lease?.isLost === true ? this.markInterrupted() : this.recordOutcome('running'));
  };

  private stopBeating(): void {
    clearInterval(this.heartbeat);
    this.lease?.signal.removeEventListener('abort', this.beat);
  }

  private async end(outer: { readonly error: unknown } | undefined): Promise<void> {
    // Wait for the locked call itself before recording the end of the job's run. Another decorator above the lock decorator may have
    // returned without awaiting that call.
    const failure = (await this.call) ?? outer;
    this.stopBeating();
    const isSkipped = this.call !== undefined && !this.hasEntered && failure === undefined;
    const outcome = this.isLost ? 'interrupted' : failure === undefined ? 'succeeded' : 'failed';
    const end = { endedAt: Date.now(), error: failure && summarizeError(failure.error) };
    void (isSkipped
      ? this.job.record({ kind: 'skipped', run: this.state(outcome) })
      : this.recordOutcome(outcome, end));
  }

  private recordOutcome(
    outcome: StoredRun['outcome'],
    end?: Pick<StoredRun, 'endedAt' | 'error'>,
  ): Promise<void> {
    return this.job.record({ kind: 'run', run: { ...this.state(outcome), ...end }, ttl: this.ttl });
  }

  private state(outcome: StoredRun['outcome']): StoredRun {
    return { ...this.runInfo, outcome, next: this.job.next() };
  }
}
