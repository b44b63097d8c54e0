import { Injectable } from '@nestjs/common';
import { Cron } from '@nestjs/schedule';
import { ExclusiveJob } from 'nestjs-distributed-lock';
import { fireTick } from 'nestjs-distributed-lock/testing';
import { DashboardPage } from './dashboard-page';

const YEARLY = ['0 2 1 7 *', { timeZone: 'UTC' }] as const;

@Injectable()
class Bank {
  work = (): Promise<void> => Promise.reject(new RangeError('Bank file is missing'));

  @Cron(...YEARLY)
  @ExclusiveJob('settle')
  settle(): Promise<void> {
    return this.work();
  }

  @Cron(...YEARLY)
  @ExclusiveJob('poll', { oncePerTick: false })
  poll(): Promise<void> {
    return this.work();
  }
}

describe.each(['redisLock', 'typeormLock'] as const)('a failed job with %s', (strategy) => {
  const dashboard = new DashboardPage(strategy);

  describe.each(['settle', 'poll'] as const)('%s', (key) => {
    async function failOnce() {
      const app = await dashboard.start(Bank);
      const bank = app.get(Bank);
      const run = (): Promise<unknown> => (key === 'poll' ? bank.poll() : fireTick([app], Bank, key));
      const before = Date.now();
      await expect(run()).rejects.toThrow('Bank file is missing');
      await dashboard.open(app);
      await dashboard.headline(`${key} failed.`);
      return { app, bank, run, before };
    }

    it('shows its class, and the log and time of its message', async () => {
      const { app, before } = await failOnce();
      const log = /in the log of web-1( \(\d+\))?, around (\w+ \d+, )?(\d\d:\d\d:\d\d) UTC/;
      const row = await dashboard.text(`.job:has(a:text-is("${key}"))`);
      expect(row).toMatch(/failed .* on web-1.*: RangeError/);
      expect(row).toMatch(log);
      const seconds = Array.from({ length: Math.ceil((Date.now() - before) / 1_000) + 3 }, (_, second) =>
        new Date(before + (second - 1) * 1_000).toISOString().slice(11, 19),
      );
      expect(seconds).toContain(log.exec(row)?.[3]);
      expect(await (await fetch(`${await app.getUrl()}/locks/overview`)).text()).not.toContain('Bank file');

      await dashboard.page.getByRole('link', { name: key }).click();
      const details = await dashboard.text('dl[aria-label=Job]');
      expect(details).toContain('Threw RangeError');
      expect(details).toMatch(log);
    });

    it('stays in trouble while its next run lasts, until that succeeds', async () => {
      const { bank, run } = await failOnce();
      const next = dashboard.hang((work) => {
        bank.work = work;
        return run();
      });
      await dashboard.page.locator('.job').getByText('running').waitFor();
      expect(await dashboard.text('h1')).toContain(`${key} failed.`);
      expect(await dashboard.text('.job')).toMatch(/failed .*RangeError.* running again on web-1/);
      await next.end();
      await dashboard.headline('Nothing is stuck.');
    });
  });
});
