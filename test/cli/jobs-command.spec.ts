import { createHash } from 'node:crypto';
import { Redis } from 'ioredis';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { ExitCode } from '../../libs/lock/src/cli/argument-parser';
import { runCommand } from '../../libs/lock/src/cli/command-dispatcher';
import type { CommandIo } from '../../libs/lock/src/cli/command-io';

const HOUR = 3_600_000;

describe('the commands for jobs', () => {
  let server: RedisServer;
  let redis: Redis;

  beforeAll(async () => {
    server = await startRedis();
    redis = new Redis(server.url);
  });

  beforeEach(() => redis.flushall());

  afterAll(async () => {
    redis.disconnect();
    await server.stop();
  });

  async function run(args: readonly string[], more: Partial<CommandIo> = {}) {
    const outcome = { printed: '', said: '' };
    const code = await runCommand([...args, '--timeout', '1m'], {
      environment: { REDIS_URL: server.url },
      version: '',
      print: (text) => void (outcome.printed += text),
      say: (text) => void (outcome.said += text),
      ...more,
    });
    return { code, ...outcome };
  }

  /** Stores jobs in format 1, which every later release must read. Each is due in that many milliseconds. */
  async function store(
    key: string,
    ...dues: (readonly [label: string, dueIn: number, runs?: object[]])[]
  ): Promise<void> {
    const [id, now] = [createHash('sha256').update(key).digest('hex'), Date.now()];
    const jobs = dues.map(([label, dueIn, runs = []], place) => ({
      label,
      strategy: 'default',
      schedule: `0 ${place} * * *`,
      since: 0,
      due: { at: now + dueIn, tick: { at: now + dueIn, until: now + dueIn + 24 * HOUR } },
      usedUntil: 0,
      runs,
      skew: 0,
      keepUntil: now + 24 * HOUR,
    }));
    await redis.set(`lock:{@tick:jobs}:record:${id}`, JSON.stringify({ id, key, jobs }));
    await redis.zadd('lock:{@tick:jobs}:records', now + 24 * HOUR, id);
  }

  it('tell a monitor by the exit code whether a job is overdue', async () => {
    await store('report', ['Reports.write', HOUR]);
    const calm = await run(['jobs']);
    expect([calm.code, calm.printed]).toEqual([
      ExitCode.DONE,
      expect.stringMatching(/^1 job, none in trouble/),
    ]);

    await store('settle', ['Settlement.settle', -HOUR]);

    const { code, printed } = await run(['jobs']);
    expect(code).toBe(ExitCode.JOB_IN_TROUBLE);
    expect(printed).toMatch(
      /^settle is overdue since .*\n {2}report .* not run yet .*\n! settle .* overdue /s,
    );
    expect((await run(['jobs', 'report'])).code).toBe(ExitCode.DONE);
  });

  it('say how long a run has lasted, and whether that is too long', async () => {
    const startedAt = Date.now() - 48 * HOUR;
    const running = {
      id: 'a',
      tick: startedAt,
      startedAt,
      server: { host: 'vm', pid: 7 },
      outcome: 'running',
      aliveUntil: Date.now() + HOUR,
    };
    await store('report', ['Reports.write', HOUR, [running]]);
    await store('settle', ['Settlement.settle', HOUR, [{ ...running, overdueAt: startedAt + HOUR }]]);

    const { code, printed } = await run(['jobs']);
    expect(code).toBe(ExitCode.JOB_IN_TROUBLE);
    expect(printed).toMatch(/^settle is overdue: its run on vm \(process 7\) has lasted 2 d so far/);
    expect(printed).toMatch(/\n {2}report .* running .* 2 d so far/);
  });

  it('name the failed run and its log while the next run lasts', async () => {
    const failed = {
      ...{ id: 'a', tick: 0, startedAt: 0, endedAt: HOUR, server: { host: 'vm', pid: 7 } },
      ...{ outcome: 'failed', error: { class: 'RangeError' } },
    };
    const running = {
      ...{ id: 'b', tick: HOUR, startedAt: Date.now(), server: { host: 'other', pid: 8 } },
      ...{ outcome: 'running', aliveUntil: Date.now() + HOUR },
    };
    await store('settle', ['Settlement.settle', HOUR, [failed, running]]);

    const { code, printed } = await run(['jobs']);
    expect([code, printed.split('\n')[0]]).toEqual([
      ExitCode.JOB_IN_TROUBLE,
      "settle has failed on vm (process 7) with RangeError. See that server's log around 1970-01-01 01:00:00 UTC.",
    ]);
  });

  it('report no success without a record, or without a store', async () => {
    await store('report', ['Reports.write', HOUR]);

    expect(await run(['jobs', 'settle', '--json'])).toMatchObject({ code: ExitCode.FREE, printed: '[]\n' });
    const elsewhere = await run(['jobs', '--prefix', 'other:']);
    expect([elsewhere.code, elsewhere.said]).toEqual([ExitCode.FREE, expect.stringContaining('(other:)')]);
    const refused = await run(['jobs', '--json', '--url', `${server.url}/99`]);
    expect(refused).toMatchObject({ code: ExitCode.UNREACHABLE, printed: '' });
  });

  it('show a job by another spelling of its key', async () => {
    await store('job:dailyReport', ['Reports.write', HOUR]);

    expect((await run(['jobs', ' job:dailyreport '])).code).toBe(ExitCode.DONE);
  });

  it('print no control character of the store', async () => {
    const text = 'a\u001b[2J\u009b\u202e\nb';
    await store(text, [text, -HOUR]);

    const [table, json] = [await run(['jobs']), await run(['jobs', '--json'])];

    expect(table.printed).toMatch(/^a\?\[2J\?\?\?b is overdue/);
    expect(table.printed + json.printed).toMatch(/^[ -~\n]+$/);
    expect(JSON.parse(json.printed)).toMatchObject([{ key: text, label: text }]);
  });

  it('delete only the named record, and only after a yes', async () => {
    await store('settle', ['Old.settle', -HOUR], ['New.settle', HOUR]);
    const args = ['forget-job', 'settle', '--label', 'Old.settle'];
    const answering = (isSure: boolean) => ({ ask: () => Promise.resolve(isSure) });

    expect((await run(args)).code).toBe(ExitCode.NOT_RELEASED);
    expect((await run(args, answering(false))).code).toBe(ExitCode.NOT_RELEASED);
    expect((await run(args, answering(true))).printed).toBe('Deleted 1 record of "settle".\n');

    expect((await run([...args, '--yes'])).code).toBe(ExitCode.FREE);
    const { code, printed } = await run(['forget-job', 'settle', '--yes', '--json']);
    expect([code, JSON.parse(printed)]).toMatchObject([
      0,
      { forgotten: true, jobs: [{ label: 'New.settle' }] },
    ]);
    expect(await redis.keys('*')).toEqual([]);
  });
});
