import { type BatchSceneResult, runBatchScene } from '../../demo/scenes/batch-scene';
import { SceneStores } from '../../demo/scenes/scene-stores';
import { BATCH_CASES, type BatchCase } from '../../demo/scenes/strategies';

jest.setTimeout(120_000);

const TICKS = 2;

describe("two batch servers have the same job, and the second one's clock is two seconds late", () => {
  const stores = new SceneStores();
  const results = new Map<BatchCase, Promise<BatchSceneResult>>();

  // All at the same time, because each takes as long as its ticks.
  beforeAll(async () => {
    await stores.startPostgres(console.log);
    await stores.startRedis(console.log);
    for (const batchCase of BATCH_CASES) results.set(batchCase, play(batchCase));
    await Promise.allSettled(results.values());
  });

  afterAll(() => stores.stop());

  it.each(BATCH_CASES.filter(({ runsPerTick }) => runsPerTick === 1))(
    'runs the job once a tick: $strategy',
    async (batchCase) => {
      expect(await results.get(batchCase)).toMatchObject({ runsPerTick: [1, 1] });
    },
  );

  it.each(BATCH_CASES.filter(({ keepsRecord }) => keepsRecord))(
    'has the record after both have stopped: $strategy',
    async (batchCase) => {
      const record = { label: 'SettlementService.settle', lastSuccess: { outcome: 'succeeded' } };
      expect(await results.get(batchCase)).toMatchObject({ record });
    },
  );

  it.each(BATCH_CASES.filter(({ runsPerTick }) => runsPerTick === 2))(
    'runs the job on both servers without a shared lock: $strategy',
    async (batchCase) => {
      expect(await results.get(batchCase)).toEqual({ runsPerTick: [2, 2] });
    },
  );

  async function play({ strategy }: BatchCase): Promise<BatchSceneResult> {
    return runBatchScene({ ticks: TICKS, environment: await stores.environmentFor(strategy) });
  }
});
