import { Injectable } from '@nestjs/common';
import { DistributedLock, LockService } from 'nestjs-distributed-lock';
import { eventually } from '../support/eventually';
import { DashboardPage } from './dashboard-page';

const UUID = '0a1b2c3d-4e5f-4a6b-8c7d-9e0f1a2b3c4d';

@Injectable()
class Accounts {
  @DistributedLock('account:<id>')
  charge(id: string, work: () => Promise<void>): Promise<void> {
    return id === '' ? Promise.resolve() : work();
  }

  @DistributedLock('exact:<id>', { normalize: false })
  rename(id: string, work: () => Promise<void>): Promise<void> {
    return id === '' ? Promise.resolve() : work();
  }
}

describe.each(['redisLock', 'sqlLock', 'typeormLock'] as const)('the search with %s', (strategy) => {
  const dashboard = new DashboardPage(strategy);

  /** Types a text, and waits for these links in its answer. */
  async function finds(text: string, links: readonly string[]): Promise<void> {
    const isFor = (url: string): boolean => new URL(url).searchParams.get('search') === text;
    const asked = () => dashboard.page.waitForRequest((request) => isFor(request.url()));
    await Promise.all([asked(), dashboard.page.getByRole('searchbox').fill(text)]);
    // The page asks again only when it has drawn the first answer.
    await asked();
    const shown = async () => (await dashboard.page.locator('.card a').allInnerTexts()).sort().join();
    await eventually(`"${text}" finds ${links.join()}`, async () => (await shown()) === links.join());
  }

  it('finds a key with colons, spaces around it, or another spelling', async () => {
    const app = await dashboard.start(Accounts);
    const accounts = app.get(Accounts);
    for (const id of ['urn:acct:77', '42', '142', UUID])
      await dashboard.hang((work) => accounts.charge(id, work)).entered;
    await dashboard.hang((work) => accounts.rename('urn:acct:77', work)).entered;
    await dashboard.open(app);
    const urns = ['account:urn:acct:77', 'exact:urn%3Aacct%3A77'];
    await finds('  urn:acct:77 ', urns);
    await finds('URN%3Aacct%3A077', urns);
    await finds('0042', ['account:42']);
    await finds(`{${UUID.replaceAll('-', '').toUpperCase()}}`, [`account:${UUID}`]);
    await finds(' exact: ', ['exact:<id>', 'exact:urn%3Aacct%3A77']);
  });

  it('finds a whole key that only another server holds', async () => {
    const [here, there] = [await dashboard.start(), await dashboard.start()];
    await dashboard.hang((work) => there.get(LockService).run('account:42', work)).entered;
    await dashboard.open(here);
    await finds(' Account:042', ['account:42']);
  });
});
