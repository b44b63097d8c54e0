import { Injectable } from '@nestjs/common';
import { DistributedLock } from 'nestjs-distributed-lock';
import { DashboardPage, pass, PHONE } from './dashboard-page';

@Injectable()
class Orders {
  // The tests move the clock, which the lease and the waiters must outlast.
  @DistributedLock('order:<id>', { ttl: 900_000, waitTime: 900_000 })
  ship(id: number, work: () => Promise<void>): Promise<void> {
    return id > 0 ? work() : Promise.resolve();
  }
}

describe.each(['redisLock', 'typeormLock'] as const)('a hung lock with %s', (strategy) => {
  const dashboard = new DashboardPage(strategy);

  /** After calls of 40 seconds for other orders, `order:7` has a holder and five waiters. */
  async function hangAfter(slowCalls: number) {
    const app = await dashboard.start(Orders);
    const ship = (id: number) => dashboard.hang((work) => app.get(Orders).ship(id, work));
    for (let call = 0; call < slowCalls; call += 1) {
      const slow = ship(6);
      await slow.entered;
      pass(40);
      await slow.end();
    }
    const holder = ship(7);
    await holder.entered;
    const waiters = Array.from({ length: 5 }, () => ship(7));
    await dashboard.open(app);
    await dashboard.page.locator('.crowd').waitFor();
    return { holder, waiters };
  }

  it('is stuck although one earlier call was slow', async () => {
    await hangAfter(1);
    pass(35);
    await dashboard.headline('order:7 is stuck. 5 calls wait behind it.');
  });

  it('shows its holder and true time once it outlasts the slow calls', async () => {
    await hangAfter(2);
    pass(60);
    await dashboard.headline(/^order:7 is crowded\. 5 calls wait, and its holder has had it for 1 min/);
    for (const size of [{ width: 1280, height: 800 }, PHONE]) {
      await dashboard.page.setViewportSize(size);
      const row = await dashboard.text('.lane');
      expect(row).toMatch(/Orders\.ship on web-1.* 5 calls waiting/);
      expect(await dashboard.text('.lane .held')).toMatch(/^1 min/);
      expect(row).not.toContain('moving');
    }
  });

  it('is not called moving because its queue moved before the hang', async () => {
    const { holder, waiters } = await hangAfter(0);
    await holder.end();
    await Promise.race(waiters.map(({ entered }) => entered));
    pass(11);
    await dashboard.headline(/^order:7 is (crowded\. 4 calls wait, and its holder has had it|stuck)/);
    expect(await dashboard.text('main')).not.toContain('moving');
  });

  it('shows its waiters on a phone before it counts as trouble', async () => {
    await hangAfter(2);
    await dashboard.page.setViewportSize(PHONE);
    expect(await dashboard.text('.card')).toContain('5 calls waiting');
  });
});
