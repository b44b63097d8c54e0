import { Injectable } from '@nestjs/common';
import { DistributedLock, LockService } from 'nestjs-distributed-lock';
import { LivePage } from './live-page';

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
  const live = new LivePage(strategy);
  const button = (name: string) => live.page.getByRole('button', { name, exact: true });
  const focused = () => live.page.locator(':focus');

  /** `ship` hangs, `refund` waits, and the page of their lock was opened with the keyboard. */
  async function hangAndOpen() {
    const app = await live.start(Orders);
    const shipping = live.hang((work) => app.get(Orders).ship(7, work));
    await shipping.entered;
    live.hang((work) => app.get(Orders).refund(7, work));
    await live.open(app, '#find=order:7');
    await live.page.getByRole('link', { name: 'order:7' }).press('Enter');
    await live.page.locator('.queued').getByText('Orders.refund').waitFor();
    return { app, shipping };
  }

  async function release(): Promise<void> {
    await button('Release…').press('Enter');
    await button('Release').press('Enter');
    await live.page.getByRole('status').getByText('Released').waitFor();
  }

  it('names the released call, and neither marks nor offers the next holder', async () => {
    const { app, shipping } = await hangAndOpen();
    await release();
    expect(await live.text('.notice')).toMatch(/^Released the lock of Orders\.ship on web-1/);
    await live.page.getByText(/Orders\.refund on .+ has held it for/).waitFor();
    expect(await button('Release…').count()).toBe(0);

    await live.page.reload();
    await live.headline(/^order:7 was released.* Orders\.ship on web-1.* still runs without it/);
    expect(await button('Release…').count()).toBe(0);
    expect(await live.page.locator('.card .stuck-text').count()).toBe(0);

    await live.open(app);
    await live.page.locator('.holder', { hasText: /Orders\.ship.*released/s }).waitFor();
    expect(await live.page.locator('.holder', { hasText: 'Orders.refund' }).locator('.stuck').count()).toBe(
      0,
    );
    await shipping.end();
    await live.headline(/^order:7 was released\. Orders\.ship on web-1.* has ended since/);
    const [listed] = (await app.get(LockService).list()).locks;
    expect(listed).toMatchObject({ lostBy: { label: 'Orders.ship', isRunning: false } });
  });

  it('ends a pause, and is not offered again', async () => {
    await hangAndOpen();
    await button('Pause').click();
    await release();
    expect(await button('Release…').count()).toBe(0);
    await live.page.getByText(/Orders\.refund on .+ has held it for/).waitFor();
  });

  it('keeps the focus in the page, from the list and back to it', async () => {
    await hangAndOpen();
    expect(await focused().allInnerTexts()).toEqual([expect.stringContaining('order:7 is')]);
    await release();
    await live.page.getByText(/Orders\.refund on .+ has held it for/).waitFor();
    expect(await focused().allInnerTexts()).toEqual([expect.stringContaining('order:7 ')]);
    await live.page.goBack();
    await live.page.getByRole('link', { name: 'order:7' }).and(focused()).waitFor();
  });
});
