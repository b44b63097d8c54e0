import { Test } from '@nestjs/testing';
import { Redis } from 'ioredis';
import { LockModule, LockService, type LockStrategyFactory } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { runCommand } from '../../libs/lock/src/cli/command-dispatcher';
import { startRedis } from '../support/servers/redis-server';
import { describeOnSql } from '../support/sql-locks';
import {
  type Database,
  insertRow,
  JOB_KEYS,
  RELEASES,
  runScript,
  storedDataOf,
  type StoredJobs,
  SUPPORT,
} from './stored-data';

const releases = RELEASES.filter((release) => SUPPORT[release].jobRecords !== undefined);

/** Records expire and become overdue, so all their times are moved to the present. */
function jobsOf(release: string, store: Database | 'redis') {
  const stored = storedDataOf(release).jobs?.[store] as StoredJobs;
  const age = Date.now() - stored.readAt;
  const moved = JSON.stringify(stored)
    .replace(/\b\d{13}\b/g, (time) => String(Number(time) + age))
    .replace(/\d{4}-\d\d-\d\dT[\d:.]+Z/g, (date) => new Date(Date.parse(date) + age).toISOString());
  return JSON.parse(moved) as StoredJobs;
}

async function expectRecords(strategy: LockStrategyFactory, records: StoredJobs['records']) {
  const app = await Test.createTestingModule({ imports: [LockModule.forRoot({ strategy })] }).compile();
  try {
    await app.init();
    const read = async (): Promise<unknown> => JSON.parse(JSON.stringify(await app.get(LockService).jobs()));
    expect(records.map(({ status }) => status)).toEqual(['interrupted', 'failed', 'fine', 'fine']);
    expect(await read()).toMatchObject(records);
    expect(await app.get(LockService).forgetJob(records[3].key)).toBe(true);
    expect(await read()).toMatchObject(records.slice(0, 3));
  } finally {
    await app.close();
  }
}

it.each(releases)('reads and forgets the job records of %s in Redis', async (release) => {
  const { url } = await startRedis();
  const { rows, records } = jobsOf(release, 'redis');
  const redis = new Redis(url);
  for (const { id, record, expires_at: end } of rows) {
    await redis.set(JOB_KEYS.record + id, record, 'PXAT', end);
    await redis.zadd(JOB_KEYS.index, end, id);
  }
  redis.disconnect();
  await expectRecords(redisLock({ url }), records);
});

describeOnSql('the job table', (scene) => {
  it.each(releases)('reads and forgets the records of %s', async (release) => {
    const { creation = '', rows, records } = jobsOf(release, scene.id);
    await runScript(scene.url, creation);
    for (const row of rows) await insertRow(scene.url, 'distributed_lock_job', row);
    await expectRecords(sqlLock({ url: scene.url }), records);
  });

  it('is printed with the statement that 0.2.0 sent', async () => {
    let text = '';
    const print = (more: string) => void (text += more);
    await runCommand(['schema', scene.id, '--jobs'], { environment: {}, version: '', print, say: print });
    expect(text.replace(/^--.*$/gm, '').trim()).toBe(`${jobsOf('0.2.0', scene.id).creation};`);
  });
});
