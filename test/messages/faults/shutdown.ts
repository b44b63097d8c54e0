import { afterCommit, type Lease } from 'nestjs-distributed-lock';
import { eventually } from '../../support/eventually';
import type { Faults } from '../scene';
import { withEachStrategy, withRedisLock } from '../strategies';

export const SHUTDOWN: Faults = {
  async 'The application closes while a call waits'(scene) {
    const { settings } = await withRedisLock(scene);
    const [holder, app] = [await scene.start(settings), await scene.start(settings)];
    await holder.locks.acquire('stock:42');
    const selling = app.sell();
    await eventually('it waits', async () => (await holder.locks.inspect('stock:42')).waiters.length > 0);
    await Promise.all([app.close(), selling]);
    await scene.logged(/shutdown refuses/);
  },

  ...withEachStrategy('The application closes while a call holds its lock', async (scene, { settings }) => {
    let isRunning = false;
    const work = ({ signal }: Lease) => {
      isRunning = true;
      return eventually('the signal aborts', () => signal.aborted);
    };
    const app = await scene.start(settings);
    const job = scene.refused(() => app.locks.run('import', work));
    await eventually('it runs', () => isRunning);
    await Promise.all([app.close(), job]);
    await scene.logged(/shutdown ends/);
  }),

  async 'The application closes before the work of afterCommit() has ended'(scene) {
    let isRunning = false;
    const work = () => afterCommit(() => new Promise(() => (isRunning = true)));
    const app = await scene.start((await withRedisLock(scene)).settings, { work });
    await app.sell();
    await eventually('it runs', () => isRunning);
    await app.close();
    await scene.logged(/shutdown abandons/);
  },
};
