import type { Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { createLocks, LockModule, memoryLock, type LockService } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { eventually } from '../support/eventually';
import { sharedPostgres } from '../support/servers/shared-server';
import { metadataOf } from './additions';
import { loaderOf } from './page';

describe('the page about leaders', () => {
  const load = loaderOf('docs/guides/leaders.md');

  it('shows a leader, and its successor', async () => {
    const postgres = await sharedPostgres();
    const Ticker = load('./ticker')['Ticker'] as Type<{ readonly ticks: number }>;
    const start = async () => {
      const imports = [LockModule.forRoot({ strategy: sqlLock({ url: postgres.url }) })];
      const module = { module: class {}, ...metadataOf('docs/guides/leaders.md', load), imports };
      const app = await NestFactory.createApplicationContext(module, { logger: false, abortOnError: false });
      return { app, ticker: app.get(Ticker) };
    };
    const first = await start();
    await eventually('the first leads', () => first.ticker.ticks > 0);
    const second = await start();
    const { ticks } = first.ticker;
    await eventually('the first goes on', () => first.ticker.ticks > ticks + 1);
    expect(second.ticker.ticks).toBe(0);

    await first.app.close();
    const last = first.ticker.ticks;
    await eventually('the second leads', () => second.ticker.ticks > 1);
    expect(first.ticker.ticks).toBe(last);
    await second.app.close();
    await postgres.stop();
  });

  it('shows a loop that ends with the shutdown', async () => {
    const TenantPollers = load('./tenant-pollers')['TenantPollers'] as new (locks: LockService) => {
      start(tenant: string, poll: () => Promise<void>): Promise<void>;
    };
    const locks = await createLocks({ strategy: memoryLock() });
    const poll = jest.fn(() => Promise.resolve());
    const leading = new TenantPollers(locks).start('acme', poll);
    await eventually('it polls', () => poll.mock.calls.length > 0);
    await locks.close();
    await expect(leading).resolves.toBeUndefined();
  });
});
