/** The records of jobs, between the processes of a release and those of the working tree. */
import assert from 'node:assert/strict';
import { Redis } from 'ioredis';
import { eventually } from '../support/eventually';
import { StatementProxy } from '../support/statement-proxy';
import type { InstalledRelease, ReleaseProcess } from './installed-release';
import type { Store } from './release.worker';
import { creationIn, JOB_KEYS, type Row, rowsOf, type StoredJobs } from './stored-data';

const isRedis = (url: string): boolean => url.startsWith('redis');
const storeAt = (url: string): Store => (isRedis(url) ? { redis: url } : { leases: url });

/** Lets a release write a record of each kind, and kills it. The working tree must read them as the release does, and name each failed run. */
export async function openJobs(
  release: InstalledRelease,
  current: InstalledRelease,
  url: string,
): Promise<StoredJobs> {
  const proxy = isRedis(url) ? undefined : await StatementProxy.open(url);
  try {
    const writer = await release.start({ ...storeAt(proxy?.url ?? url), jobs: 'daily' });
    await writer.ask('tick', 'settle');
    await assert.rejects(writer.ask('tick', 'invoice'), /E_BANK/);
    writer.ask('tick', 'export').catch(() => undefined);
    await untilOutcomes(writer, 'running,failed,,succeeded');
    await writer.kill();
  } finally {
    await proxy?.close();
  }
  const reader = await release.start(storeAt(url));
  await untilOutcomes(reader, 'interrupted,failed,,succeeded');
  const records = await reader.ask('jobs');
  assert.deepEqual(
    await (await current.start(storeAt(url))).ask('jobs'),
    records.map((record) => (record.status === 'fine' ? record : { ...record, failedRun: record.lastRun })),
  );
  return {
    creation: proxy && creationIn(proxy.sent.filter((sent) => sent.includes('distributed_lock_job'))),
    rows: await (isRedis(url) ? rowsInRedis(url) : rowsOf(url, 'distributed_lock_job')),
    readAt: Date.now(),
    records,
  };
}

/** Each of the two reads what the other has written, and no tick runs on both. */
export async function shareJobs(releases: readonly InstalledRelease[], url: string): Promise<string> {
  const start = (jobs: Store['jobs']) =>
    Promise.all(releases.map((each) => each.start({ ...storeAt(url), jobs })));
  const daily = await start('daily');
  for (const [writer, reader] of [daily, daily.toReversed(), daily]) {
    const pid = await writer.ask('tick', 'settle');
    await eventually('the other release reads the run', async () =>
      (await reader.ask('jobs')).some(({ lastSuccess }) => lastSuccess?.server.pid === pid),
    );
    assert.equal((await reader.ask('jobs')).length, 4);
  }

  const ticking = await start('every second');
  const runs = async (): Promise<number> => (await ticking[0].ask('runs')) + (await ticking[1].ask('runs'));
  const [since, before] = [Math.floor(Date.now() / 1_000), await runs()];
  await eventually('ten ticks have run', async () => (await runs()) >= before + 10);
  const [ran, ticks] = [(await runs()) - before, Math.floor(Date.now() / 1_000) - since + 1];
  assert.ok(ran <= ticks, `${ticks} ticks had ${ran} runs.`);
  return `${ran} runs in ${ticks} s`;
}

function untilOutcomes(process: ReleaseProcess, outcomes: string): Promise<void> {
  return eventually(
    `the outcomes are ${outcomes}`,
    async () => (await process.ask('jobs')).map(({ lastRun }) => lastRun?.outcome).join() === outcomes,
    60_000,
  );
}

async function rowsInRedis(url: string): Promise<Row[]> {
  const redis = new Redis(url);
  try {
    const rows = (await redis.zrange(JOB_KEYS.index, '0', '-1')).map(async (id) => ({
      id,
      record: String(await redis.get(JOB_KEYS.record + id)),
      expires_at: String(await redis.zscore(JOB_KEYS.index, id)),
    }));
    return await Promise.all(rows);
  } finally {
    redis.disconnect();
  }
}
