/**
 * Reads and updates the records of scheduled jobs, which a `JobStore` keeps as one JSON text per key. `stored-job.ts` explains the records.
 */
import { hash } from 'node:crypto';
import type { ForgetJobOptions, JobListOptions, JobRecord } from '../../../contracts/job-record.js';
import { jobStoreOf, type JobStore, type StoredText } from '../../../contracts/internal/job-store.js';
import { checkKnownOptions } from '../../../contracts/options/unknown-option-check.js';
import { LockConfigurationError, LockUnavailableError } from '../../../contracts/lock-error.js';
import type { LockStrategyProvider } from '../../execution/lock-strategy.provider.js';
import { lifeLeft, recordOf } from './job-status.js';
import { isStoredJob, type Clocks, type StoredJob } from './stored-job.js';

/** How often a compare-and-swap of a record is tried. Each failure means that another process has changed the record meanwhile. */
const MAX_TRIES = 20;

/**
 * A job's key is cut to this length in the job's record, because a job can have thousands of keys. Only people read that text, and the `id`
 * tells records apart.
 */
const MAX_SHOWN_KEY_LENGTH = 2_048;

type Strategies = Pick<LockStrategyProvider, 'names' | 'get'>;

/** The jobs of one key, as the store had them. */
export interface KeyRecords {
  readonly key: string;
  readonly jobs: readonly StoredJob[];
  readonly now: Clocks;
}

/**
 * The version of the JSON in which the records of jobs are stored. A later release raises it only if this release would misread the new
 * JSON. Adding fields needs no new version.
 */
const FORMAT = 1;

/** The JSON document that the store has for one key, with the records of all jobs that use the key. */
interface KeyText extends Omit<KeyRecords, 'now'> {
  readonly format: number;
  readonly id: string;
}

const NO_TEXT: KeyText = { format: FORMAT, id: '', key: '', jobs: [] };

/**
 * Atomically updates the records of the jobs with one key, and resolves to the new records. `change` may be called several times, even on
 * its own result.
 */
export function changeJobs(
  store: JobStore,
  key: string,
  change: (jobs: readonly StoredJob[], now: Clocks) => readonly StoredJob[],
): Promise<KeyRecords> {
  const id = hash('sha256', key);
  return changeText(store, { id, key: key.slice(0, MAX_SHOWN_KEY_LENGTH) }, change);
}

async function changeText(
  store: JobStore,
  { id, key }: Pick<KeyText, 'id' | 'key'>,
  change: (jobs: readonly StoredJob[], now: Clocks) => readonly StoredJob[],
): Promise<KeyRecords> {
  for (let tries = 0; tries < MAX_TRIES; tries += 1) {
    const stored = await store.read(id);
    const { jobs: old, now, ...fields } = parse(stored);
    if (fields.format > FORMAT) {
      throw new LockConfigurationError(
        `A later release of this package has written the record of "${key}". Update this application.`,
        { key },
      );
    }
    const jobs = change(old, now);
    if (jobs === old) return { key, jobs, now };
    const text =
      jobs.length === 0 ? undefined : JSON.stringify({ ...fields, id, key, jobs } satisfies KeyText);
    const keepFor = Math.ceil(Math.max(1, ...jobs.map((job) => lifeLeft(job, now))));
    if (text === stored.text || (await store.replace(id, stored.text, text, keepFor)))
      return { key, jobs, now };
  }
  throw new LockUnavailableError(`other processes changed the record ${MAX_TRIES} times in a row.`, { key });
}

/**
 * Parses the stored JSON with the job records of one key. Records that have expired or can't be read are left out, so the next write
 * deletes them. JSON that a later release has written in a newer format yields no records.
 */
function parse({ text, now: store }: StoredText): KeyText & KeyRecords {
  const now = { own: Date.now(), store };
  try {
    const parsed = JSON.parse(text ?? '{}') as KeyText;
    if (parsed.format > FORMAT) return { ...NO_TEXT, format: parsed.format, now };
    if (typeof parsed.key !== 'string' || !/^[\da-f]{64}$/.test(parsed.id)) return { ...NO_TEXT, now };
    const jobs = parsed.jobs.filter((job) => isStoredJob(job) && lifeLeft(job, now) > 0);
    return { ...parsed, format: FORMAT, jobs, now };
  } catch {
    return { ...NO_TEXT, now };
  }
}

/** The records of all jobs, sorted by key. */
export async function listJobs(
  strategies: Strategies,
  options: JobListOptions,
): Promise<readonly JobRecord[]> {
  checkKnownOptions('jobs', options, { strategy: true }, '');
  const lists = await Promise.all(
    jobStoresOf(strategies, options).map(async ({ name, store }) => {
      const texts = (await store.list()).map(parse);
      return texts.flatMap((text) =>
        text.jobs.map((job) => ({
          ...recordOf(text.key, job, text.now),
          strategy: name,
          identity: `${text.id} ${job.since} ${job.strategy} ${job.schedule}`,
          isWriter: name === job.strategy,
        })),
      );
    }),
  );
  // Two strategies may use the same store, and would then list each record twice. The entry of the job's own strategy wins.
  const records = new Map<string, JobRecord>();
  for (const { identity, isWriter, ...record } of lists.flat()) {
    if (isWriter || !records.has(identity)) records.set(identity, record);
  }
  return [...records.values()].sort(
    (one, other) => one.key.localeCompare(other.key, 'en') || one.label.localeCompare(other.label, 'en'),
  );
}

/** Deletes the records of a job's key, and resolves to whether there was one. */
export async function forgetJob(
  strategies: Strategies,
  key: string,
  options: ForgetJobOptions,
): Promise<boolean> {
  if (typeof key !== 'string' || key === '') {
    throw new LockConfigurationError(
      "forgetJob needs the key of a job, as jobs() returns it: forgetJob('settle').",
    );
  }
  checkKnownOptions('forgetJob', options, { strategy: true, label: true }, '');
  const isKept = ({ label }: StoredJob): boolean => options.label !== undefined && label !== options.label;
  let wasThere = false;
  for (const { store } of jobStoresOf(strategies, options)) {
    for (const text of (await store.list()).map(parse)) {
      if (text.key !== key || text.jobs.every(isKept)) continue;
      await changeText(store, text, (jobs) => jobs.filter(isKept));
      wasThere = true;
    }
  }
  return wasThere;
}

function jobStoresOf(
  strategies: Strategies,
  { strategy: wanted }: JobListOptions,
): readonly { readonly name: string; readonly store: JobStore }[] {
  return (wanted === undefined ? strategies.names : [wanted]).flatMap((name) => {
    const store = jobStoreOf(strategies.get(name));
    if (store !== undefined) return [{ name, store }];
    if (wanted === undefined) return [];
    throw new LockConfigurationError(
      `The strategy "${name}" keeps no record of jobs. Only ${STRATEGIES_WITH_JOB_STORE} do.`,
      {
        strategy: name,
      },
    );
  });
}

/** The strategies that keep records of jobs, as error messages name them. */
export const STRATEGIES_WITH_JOB_STORE =
  'redisLock(), sqlLock() and memoryLock() (which holds in one process only)';
