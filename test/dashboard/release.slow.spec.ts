import { Injectable } from '@nestjs/common';
import { DistributedLock, LockService } from 'nestjs-distributed-lock';
import { DashboardPage } from './dashboard-page';

type Work = () => Promise<void>;

@Injectable()
class Orders {
  @DistributedLock('order:<id>')
  ship(id: number, work: Work): Promise<void> {
    return id > 0 ? work() : Promise.resolve();
  }

  @DistributedLock('order:<id>', { waitTime: 600_000 })
  refund(id: number, work: Work): Promise<void> {
    return id > 0 ? work() : Promise.resolve();
  }
}

describe.each(['redisLock', 'sqlLock', 'typeormLock'] as const)('a release with %s', (strategy) => {
  const dashboard = new DashboardPage(strategy);
  const button = (name: string) => dashboard.page.getByRole('button', { name, exact: true });
  const focused = () => dashboard.page.locator(':focus');

  /** `ship` hangs, `refund` waits, and the page of their lock was opened with the keyboard. */
  async function hangAndOpen() {
    const app = await dashboard.start(Orders);
    const shipping = dashboard.hang((work) => app.get(Orders).ship(7, work));
    await shipping.entered;
    dashboard.hang((work) => app.get(Orders).refund(7, work));
    await dashboard.open(app, '#find=order:7');
    await dashboard.page.getByRole('link', { name: 'order:7' }).press('Enter');
    await dashboard.page.locator('.queued').getByText('Orders.refund').waitFor();
    return { app, shipping };
  }

  async function release(): Promise<void> {
    await button('Release…').press('Enter');
    await button('Release').press('Enter');
    await dashboard.page.getByRole('status').getByText('Released').waitFor();
  }

  it('names the released call, and neither marks nor offers the next holder', async () => {
    const { app, shipping } = await hangAndOpen();
    await release();
    expect(await dashboard.text('.notice')).toMatch(/^Released the lock of Orders\.ship on web-1/);
    await dashboard.page.getByText(/Orders\.refund on .+ has held it for/).waitFor();
    expect(await button('Release…').count()).toBe(0);

    await dashboard.page.reload();
    await dashboard.headline(/^order:7 was released.* Orders\.ship on web-1.* still runs without it/);
    expect(await button('Release…').count()).toBe(0);
    expect(await dashboard.page.locator('.card .stuck-text').count()).toBe(0);

    await dashboard.open(app);
    await dashboard.page.locator('.holder', { hasText: /Orders\.ship.*released/s }).waitFor();
    expect(
      await dashboard.page.locator('.holder', { hasText: 'Orders.refund' }).locator('.stuck').count(),
    ).toBe(0);
    await shipping.end();
    await dashboard.headline(/^order:7 was released\. Orders\.ship on web-1.* has ended since/);
    const [listed] = (await app.get(LockService).list()).locks;
    expect(listed).toMatchObject({ lostBy: { label: 'Orders.ship', isRunning: false } });
  });

  it('ends a pause, and is not offered again', async () => {
    await hangAndOpen();
    await button('Pause').click();
    await release();
    expect(await button('Release…').count()).toBe(0);
    await dashboard.page.getByText(/Orders\.refund on .+ has held it for/).waitFor();
  });

  it('keeps the focus in the page, from the list and back to it', async () => {
    await hangAndOpen();
    expect(await focused().allInnerTexts()).toEqual([expect.stringContaining('order:7 is')]);
    await release();
    await dashboard.page.getByText(/Orders\.refund on .+ has held it for/).waitFor();
    expect(await focused().allInnerTexts()).toEqual([expect.stringContaining('order:7 ')]);
    await dashboard.page.goBack();
    await dashboard.page.getByRole('link', { name: 'order:7' }).and(focused()).waitFor();
  });
});
