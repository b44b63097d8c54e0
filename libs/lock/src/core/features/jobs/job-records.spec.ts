import type { JobStore } from '../../../contracts/internal/job-store.js';
import { afterEvent, type JobEventPayload } from './job-record-reducer.js';
import { changeJobs } from './job-records.js';
import { isMissed, recordOf } from './job-status.js';
import { RecordWriter } from './record-writer.js';
import type { StoredJob, StoredRun } from './stored-job.js';

// An hourly job. Times are those of the store's clock.
const MINUTE = 60_000;
const HOUR = 60 * MINUTE;
const TTL = 10_000;
const due = (hour: number) => ({ at: hour * HOUR, tick: { at: hour * HOUR, until: (hour + 1) * HOUR } });

function run(hour: number, outcome: StoredRun['outcome']): JobEventPayload {
  const tick = hour * HOUR;
  const server = { host: 'a', pid: 1 };
  const endedAt = outcome === 'running' ? undefined : tick + 1;
  const stored = { id: `run ${hour}`, tick, server, startedAt: tick, endedAt, outcome, next: due(hour + 1) };
  return { kind: 'run', run: stored, ttl: TTL };
}

/** @param ahead - by how much the writer's clock is ahead of the store's */
function tell(
  jobs: readonly StoredJob[],
  fact: JobEventPayload,
  time: number,
  ahead = 0,
): readonly StoredJob[] {
  const at = time + ahead;
  const job = { label: 'Job.run', strategy: 'default', schedule: 'hourly' };
  const event = { ...fact, job, siblings: [], at, next: due(Math.floor(at / HOUR) + 1) };
  return afterEvent(jobs, event, { own: at, store: time });
}

const scheduled = tell([], { kind: 'scheduled' }, 0);
const read = ([job]: readonly StoredJob[], time: number, ahead = 0) =>
  recordOf('job', job, { own: time + ahead, store: time });

function ordersOf<T>(items: readonly T[]): T[][] {
  if (items.length === 0) return [[]];
  return items.flatMap((item, index) =>
    ordersOf(items.filter((_, other) => other !== index)).map((rest) => [item, ...rest]),
  );
}

describe('the record of a job', () => {
  it('is the same when events come in any order, and twice', () => {
    const payloads = [run(1, 'running'), run(1, 'succeeded'), run(2, 'running'), run(2, 'failed')];
    for (const order of ordersOf(payloads)) {
      const jobs = [...order, ...order].reduce((old, fact) => tell(old, fact, 2 * HOUR + 5), scheduled);

      expect(read(jobs, 2 * HOUR + 5)).toMatchObject({
        status: 'failed',
        lastRun: { tick: new Date(2 * HOUR), outcome: 'failed' },
        lastSuccess: { tick: new Date(HOUR) },
        nextDueAt: new Date(3 * HOUR),
      });
    }
  });

  it.each([-9 * MINUTE, 0, 9 * MINUTE])('is read alike by a clock that is %d ms ahead', (ahead) => {
    const running = tell(scheduled, run(1, 'running'), HOUR);

    expect(read(running, HOUR + TTL - 1, ahead).lastRun?.outcome).toBe('running');
    expect(read(running, HOUR + TTL, ahead).lastRun?.outcome).toBe('interrupted');
    expect(read(scheduled, HOUR + MINUTE, ahead).status).toBe('fine');
    expect(read(scheduled, HOUR + MINUTE + 1, ahead).status).toBe('overdue');
  });

  it('is not overdue while the clock of its server is late', () => {
    const jobs = tell([], { kind: 'scheduled' }, 30 * MINUTE, -9 * MINUTE);

    expect(read(jobs, HOUR + 9 * MINUTE).status).toBe('fine');
  });

  it('forbids a late run of a tick whose server died, but not of the next', () => {
    const [job] = tell(scheduled, run(1, 'running'), HOUR);

    expect([isMissed(job, due(1)), isMissed(job, due(2))]).toEqual([false, true]);
  });

  it('shows the active run when the server of a waiting tick dies', () => {
    const waiting = tell(scheduled, run(2, 'running'), 2 * HOUR);
    const jobs = tell(waiting, run(1, 'running'), 2 * HOUR + TTL - 1);

    expect(read(jobs, 2 * HOUR + TTL).lastRun).toMatchObject({ tick: new Date(HOUR), outcome: 'running' });
  });

  it('takes back the start of each tick that is skipped during one write', async () => {
    let text: string | undefined;
    const store: JobStore = {
      read: async () => ({ text, now: Date.now() }),
      list: async () => [],
      replace: async (_, __, next) => (text = next) === next,
    };
    const writer = new RecordWriter(store, 'job');
    const job = { label: 'Job.run', strategy: 'default', schedule: 'hourly' };
    const add = (fact: JobEventPayload) =>
      writer.add({ ...fact, job, siblings: [], at: Date.now(), next: null });
    await add(run(1, 'running'));
    await Promise.all(
      [1, 2].map((hour) => add({ ...run(hour, 'running'), kind: 'skipped' } as JobEventPayload)),
    );

    expect((await writer.read()).jobs.map(({ runs }) => runs)).toEqual([[]]);
  });

  it('loses no change of processes that write at once', async () => {
    let text: string | undefined;
    const store: JobStore = {
      read: async () => ({ text, now: Date.now() }),
      list: async () => [],
      replace: async (_, expected, next) => text === expected && (text = next) === next,
    };
    const add = (schedule: string) =>
      changeJobs(store, 'job', (jobs) => [
        ...jobs,
        { ...scheduled[0], schedule, keepUntil: Date.now() + HOUR },
      ]);
    await Promise.all(['a', 'b', 'c'].map(add));

    const { jobs } = await changeJobs(store, 'job', (same) => same);
    expect(jobs.map(({ schedule }) => schedule)).toEqual(['a', 'b', 'c']);
  });
});
