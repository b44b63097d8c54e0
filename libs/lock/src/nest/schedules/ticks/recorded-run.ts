import { randomBytes } from 'node:crypto';
import { hostname } from 'node:os';
import type { Lease } from '../../../core/call/lease.js';
import { errorFacts } from '../../../core/diagnostics/error-summary.js';
import type { JobFact } from '../../../core/features/jobs/job-events.js';
import type { StoredRun } from '../../../core/features/jobs/stored-job.js';
import type { Due } from '../../../core/features/jobs/tick.js';
import { watchCalls, type CallWatcher } from '../../../core/features/jobs/job-call-observer.js';

/** A shorter `ttl` would make a busy process look dead. */
const MIN_TTL_MS = 1_000;

/** The job of a run. */
export interface RunRecorder {
  readonly label: string;
  readonly ttl: number;
  /** The job's next tick. Undefined if the run says nothing about the schedule. */
  next(): Due | null | undefined;
  tell(fact: JobFact): Promise<void>;
}

/**
 * One claimed tick, as its record sees it.
 *
 *     begin ──► running ──┬─ the key is held ──► skipped
 *               (again    ├─ the call ends ────► succeeded, failed
 *               in time)  └─ the lock is lost ─► interrupted, also if the method goes on
 */
export class RecordedRun implements CallWatcher {
  readonly label: string;
  /** Resolves when it has told its end. */
  readonly ended: Promise<void>;
  asksAgain: CallWatcher['asksAgain'];
  private markEnded!: () => void;
  private readonly facts: Pick<StoredRun, 'id' | 'tick' | 'server' | 'startedAt' | 'overdueAt'>;
  private readonly ttl: number;
  private heartbeat: NodeJS.Timeout | undefined;
  private lease: Lease | undefined;
  private hasEntered = false;
  private isLost = false;
  private isSettled = false;
  /** The locked call. Resolves to its error, if it has one. */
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
    this.facts = { id: randomBytes(9).toString('base64url'), tick, server, startedAt: Date.now(), overdueAt };
  }

  /** Whether its call is over or has released its locks, so that its end is about to be told. */
  get isEnding(): boolean {
    return this.isSettled || (this.lease?.isReleased === true && !this.lease.isLost);
  }

  /** Resolves when the first write has succeeded or failed. */
  begin(): Promise<void> {
    this.heartbeat = setInterval(this.beat, this.ttl / 3).unref();
    return this.tell('running');
  }

  /** Calls the method, and settles as it does. */
  async run(method: () => unknown, asksAgain: CallWatcher['asksAgain']): Promise<void> {
    this.asksAgain = asksAgain;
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
    // A decorator above the lock may call again.
    this.lease?.signal.removeEventListener('abort', this.beat);
    this.hasEntered = true;
    this.lease = lease;
    lease?.signal.addEventListener('abort', this.beat);
  }

  /** Tells that it is interrupted, because it has lost its lock or the application ends. */
  abandon(): Promise<void> {
    this.isLost = true;
    this.stopBeating();
    return this.tell('interrupted');
  }

  private readonly beat = (): void => {
    void (this.lease?.isLost === true ? this.abandon() : this.tell('running'));
  };

  private stopBeating(): void {
    clearInterval(this.heartbeat);
    this.lease?.signal.removeEventListener('abort', this.beat);
  }

  private async end(outer: { readonly error: unknown } | undefined): Promise<void> {
    // A decorator above the lock may not wait for the call.
    const failure = (await this.call) ?? outer;
    this.stopBeating();
    const isSkipped = this.call !== undefined && !this.hasEntered && failure === undefined;
    const outcome = this.isLost ? 'interrupted' : failure === undefined ? 'succeeded' : 'failed';
    const end = { endedAt: Date.now(), error: failure && errorFacts(failure.error) };
    void (isSkipped ? this.job.tell({ kind: 'skipped', run: this.state(outcome) }) : this.tell(outcome, end));
  }

  private tell(outcome: StoredRun['outcome'], end?: Pick<StoredRun, 'endedAt' | 'error'>): Promise<void> {
    return this.job.tell({ kind: 'run', run: { ...this.state(outcome), ...end }, ttl: this.ttl });
  }

  private state(outcome: StoredRun['outcome']): StoredRun {
    return { ...this.facts, outcome, next: this.job.next() };
  }
}
