import { sendBuyers } from '../../demo/scenes/buyers';
import { SceneStores } from '../../demo/scenes/scene-stores';
import { startShopServer } from '../../demo/scenes/shop-server';
import { BUYERS, ITEMS, runWebScene } from '../../demo/scenes/web-scene';

jest.setTimeout(600_000);

describe('the shop on the embedded database', () => {
  const alone = { POSTGRES_KIND: 'embedded', POSTGRES_URL: '' } as const;

  it('sells exactly what there is, and serves the dashboard', async () => {
    const shop = await startShopServer({ environment: { ...alone, LOCK_STRATEGY: 'memory' } });
    const outcomes = (await sendBuyers(shop.url, BUYERS, () => undefined)).map(({ outcome }) => outcome);
    expect(outcomes.filter((outcome) => outcome === 'sold')).toHaveLength(ITEMS);
    expect(outcomes).not.toContain('failed');
    expect(await (await fetch(`${shop.url}/locks`)).text()).toContain('<title>Locks</title>');
  });

  it('oversells without a lock, even on one server', async () => {
    const environment = await new SceneStores().environmentFor('none');
    const { sold, failures } = await runWebScene({ servers: 1, environment });
    expect(environment.POSTGRES_KIND).toBe('embedded');
    expect(failures).toEqual([]);
    expect(sold).toBeGreaterThan(ITEMS);
  });

  it('sells exactly what there is on two servers with sqlLock', async () => {
    const environment = await new SceneStores().environmentFor('sql');
    expect(environment.POSTGRES_KIND).toBe('embedded');
    expect(await runWebScene({ servers: 2, environment })).toMatchObject({
      failures: [],
      sold: ITEMS,
      left: 0,
    });
  });

  it('refuses typeormLock', async () => {
    await expect(startShopServer({ environment: { ...alone, LOCK_STRATEGY: 'typeorm' } })).rejects.toThrow(
      'LOCK_STRATEGY=typeorm needs a PostgreSQL server',
    );
  });
});
