import { SceneStores } from '../../demo/scenes/scene-stores';
import type { WebCase } from '../../demo/scenes/strategies';
import { BUYERS, ITEMS, runWebScene, type WebSceneResult } from '../../demo/scenes/web-scene';

jest.setTimeout(600_000);

/** Whether a scene is in the quick tier: the sale on two servers with `redisLock()`, with `typeormLock()`, and without a lock. */
export function isQuick({ strategy, servers, batch }: WebCase): boolean {
  return ['redis', 'typeorm', 'none'].includes(strategy) && servers === 2 && batch !== true;
}

export function webCases(cases: readonly WebCase[]): void {
  describe('web servers behind a load balancer sell 100 items to 300 buyers who come at once', () => {
    const stores = new SceneStores();

    beforeAll(async () => {
      await stores.startPostgres(console.log);
      await stores.startRedis(console.log);
    });

    afterAll(() => stores.stop());

    const exact = cases.filter(({ expected }) => expected === 'exact');
    const oversold = cases.filter(({ expected }) => expected === 'oversold');

    it.each(exact)('sells exactly what there is: $strategy on $servers, batch $batch', async (webCase) => {
      const result = await play(webCase);
      expect(result).toMatchObject({
        failures: [],
        sold: ITEMS,
        left: 0,
        refused: BUYERS - ITEMS,
      });
      if (webCase.inOrder) expect(result.outOfOrder).toBe(0);
    });

    it.each(oversold)('oversells without a shared lock: $strategy on $servers', async (webCase) => {
      const result = await play(webCase);
      expect(result).toMatchObject({
        failures: [],
        oversold: result.sold - ITEMS,
        refused: BUYERS - result.sold,
      });
      expect(result.sold).toBeGreaterThan(ITEMS);
    });

    async function play({ strategy, servers, batch }: WebCase): Promise<WebSceneResult> {
      const environment = await stores.environmentFor(strategy);
      return runWebScene({ servers, batch, environment }).finally(() => stores.release(environment));
    }
  });
}
