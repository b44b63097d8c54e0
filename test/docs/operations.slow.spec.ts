import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { Redis } from 'ioredis';
import type { ListedLock } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { ExitCode, HELP } from '../../libs/lock/src/cli/argument-parser';
import { formatJobs } from '../../libs/lock/src/cli/job-formatter';
import { formatInspection, formatLockList } from '../../libs/lock/src/cli/lock-formatter';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';
import { blocksOf, ROOT } from './page';

const PAGES = ['docs/guides/lock-table.md', 'docs/guides/stuck-locks.md'];
const REFERENCE = 'docs/reference/command.md';
const text = [...PAGES, REFERENCE].map((page) => readFileSync(join(ROOT, page), 'utf8')).join('');

describe('the pages for operators', () => {
  let admin: Redis | undefined;

  afterEach(() => admin?.disconnect());

  it('shows what the command prints, as it prints it', () => {
    const printed = formatInspection({
      key: 'stock:42',
      held: true,
      holders: [
        {
          name: 'process 4711 on web-1 (3q2xCkXl0aBc)',
          since: new Date('2026-11-22T02:58:13.120Z'),
          heldFor: 252_000,
          token: 1795393093120000,
          remaining: 8_200,
        },
      ],
      waiters: [
        'a call of process 4802 on web-2 (Zk9bq0TfW1xY)',
        'a call of process 4711 on web-1 (3q2xCkXl0aBc)',
      ],
    });
    expect(text).toContain(printed.replace(/^/gm, '    ').trimEnd());
  });

  it('shows the list of locks as the command prints it', () => {
    const lock = (
      key: string,
      label: string,
      host: string,
      held: number,
      waiting: number,
      waited: number,
    ) => {
      const process = { host, pid: 4711, answers: true };
      const waiters = [{ process, waited, holds: [] }];
      return { key, strategy: 'default', holders: [{ label, process, held }], waiting, waiters, rate: 12 };
    };
    const locks: ListedLock[] = [
      { ...lock('import:northwind', 'CatalogImport.run', 'worker-2', 372_000, 7, 347_000), trouble: 'stuck' },
      {
        ...lock('catalog', 'CatalogPublisher.publish', 'web-1', 327_000, 4, 4_200),
        trouble: 'stuck behind',
        behind: 'import:northwind',
      },
      {
        ...lock('stock:42', 'StockService.order', 'web-1', 80, 31, 2_600),
        trouble: 'crowded',
      },
      ...Array.from({ length: 23 }, () => lock('calm', 'StockService.order', 'web-1', 0, 0, 0)),
    ];
    const printed = formatLockList({ locks, more: 0, processes: 6 }, false);
    expect(text).toContain(printed.replace(/^/gm, '    ').trimEnd());
  });

  it('shows the jobs as the command prints them', () => {
    const night = (day: number) => new Date(Date.UTC(2026, 10, day, 2));
    const run = (day: number) => {
      const server = { host: 'worker-2', pid: 4711 };
      const endedAt = new Date(night(day).getTime() + 252_000);
      return { tick: night(day), startedAt: night(day), endedAt, server, outcome: 'succeeded' } as const;
    };
    const daily = { strategy: 'default', schedule: '0 2 * * *', nextDueAt: night(23), isStopped: false };
    const failed = {
      ...run(22),
      outcome: 'failed',
      error: { class: 'QueryFailedError', code: '23505' },
    } as const;
    const printed = formatJobs([
      {
        ...daily,
        key: 'report',
        label: 'Reports.write',
        status: 'fine',
        lastRun: run(22),
        lastSuccess: run(22),
      },
      {
        ...daily,
        key: 'settle',
        label: 'Settlement.settle',
        status: 'failed',
        lastRun: failed,
        failedRun: failed,
        lastSuccess: run(21),
      },
    ]);
    expect(text).toContain(printed.replace(/^/gm, '    ').trimEnd());
  });

  it('names only options that the command has', () => {
    const options = [...text.matchAll(/[` ](--[a-z-]*[a-z])/g)].map(([, option = '']) => option);
    expect(options.length).toBeGreaterThan(6);
    const ofMysqldump = ['--single-transaction', '--routines'];
    expect([...new Set(options)].filter((option) => !HELP.includes(option))).toEqual(ofMysqldump);
  });

  it('leaves the exit codes to a help that has them all', () => {
    const [, codes = ''] = HELP.split('Exit codes:');
    expect(codes.match(/\d/g)?.map(Number)).toEqual(Object.values(ExitCode));
  });

  it('gives a Redis user the permissions that the lock needs', async () => {
    const server = await startRedis();
    admin = new Redis(server.url);
    const [shown = ''] = blocksOf('docs/stores/redis-lock.md', 'redis');
    const words = shown.trim().split(/\s+/);
    expect(await admin.call(words[0] ?? '', ...words.slice(1))).toBe('OK');
    const url = `redis://locks:password@${server.host}:${server.port}`;
    const [holder, next] = [0, 1].map(() =>
      redisLock({ url })({ strategy: 'redis', get: () => undefined as never }),
    );
    const request = { key: 'stock:42', waitTime: 20_000, ttl: 10_000, holdAtLeast: 0 };
    const lease = await holder?.acquire(request);
    const waiting = next?.acquire(request);
    await eventually('it waits', async () => (await next?.inspect?.('stock:42'))?.waiters.length === 1);
    await lease?.extend(20_000);
    await lease?.release();
    await (await waiting)?.release();
    const reading = { ...request, limit: Infinity };
    const reader = await holder?.acquire(reading);
    const writing = next?.acquire(request);
    await eventually('a writer waits', async () => (await next?.inspect?.('stock:42'))?.waiters.length === 1);
    const later = holder?.acquire(reading);
    await eventually('both wait', async () => (await next?.inspect?.('stock:42'))?.waiters.length === 2);
    await reader?.release();
    await (await writing)?.release();
    await (await later)?.release();
    await Promise.all([holder?.close?.(), next?.close?.()]);
    // Commands that the ACL has denied.
    const refused = (await admin.call('ACL', 'LOG')) as string[][];
    expect(refused.map((entry) => entry[entry.indexOf('object') + 1]?.toLowerCase())).toEqual([]);
    await server.stop();
  });
});
