import { setTimeout as sleep } from 'node:timers/promises';
import type { JobRecord } from '../../contracts/job-record.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { ago } from './model/formatting.js';

/**
 * The minimum time between two reads of the jobs' status records from the store. Meanwhile all viewers of the dashboard share the last
 * result.
 */
const MIN_PAUSE_MS = 3_000;
/**
 * For how long a request of the dashboard waits for the jobs' status records to be read from the store. If the read takes longer, a later
 * request gets its result.
 */
const MAX_WAIT_MS = 500;
/** If the cached status records of the jobs are older than this, the dashboard says so. */
const MAX_AGE_MS = 15_000;

export interface Records {
  readonly records: readonly JobRecord[];
  /** Says why the records are missing or old. It never includes an error's message, which may name users and addresses. */
  readonly limitation?: string;
  /** Whether the store has not responded to any read yet. */
  readonly isPending?: boolean;
}

/** Reads and caches the jobs' status records of one store for the dashboard. It reads only on request, and never runs two reads at once. */
export class JobRecordReader {
  private cached: { readonly records: readonly JobRecord[]; readonly at: number } | undefined;
  private isMisconfigured = false;
  private nextReadAt = -Infinity;
  /** Resolves when the last read has ended, or has taken too long. */
  private waiting: Promise<void> | undefined;

  constructor(
    private readonly storeName: string,
    private readonly list: () => Promise<readonly JobRecord[]>,
  ) {}

  /** Returns the records, and never rejects. While the store doesn't respond, it returns the last records that were read. */
  async read(): Promise<Records> {
    if (performance.now() >= this.nextReadAt) {
      this.waiting = Promise.race([this.refresh(), sleep(MAX_WAIT_MS, undefined, { ref: false })]);
    }
    await this.waiting;
    return {
      records: this.cached?.records ?? [],
      limitation: this.limitation(),
      isPending: this.cached === undefined && !this.isMisconfigured,
    };
  }

  private async refresh(): Promise<void> {
    this.nextReadAt = Infinity;
    try {
      this.cached = { records: await this.list(), at: performance.now() };
      this.isMisconfigured = false;
    } catch (error) {
      this.isMisconfigured = error instanceof LockConfigurationError;
    }
    this.nextReadAt = performance.now() + MIN_PAUSE_MS;
  }

  private limitation(): string | undefined {
    const { cached: known, storeName } = this;
    const age = performance.now() - (known?.at ?? -Infinity);
    if (age < MAX_AGE_MS) return undefined;
    const cause = this.isMisconfigured
      ? `${storeName} refuses to read the records of jobs: a table or a right may be missing.`
      : `${storeName} has not sent the records of jobs.`;
    return `${cause} ${known === undefined ? 'Jobs may be missing here.' : `The records shown were read ${ago(age)}.`}`;
  }
}
