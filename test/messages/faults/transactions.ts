import { AsyncResource } from 'node:async_hooks';
import type { Faults, Scene } from '../scene';
import { withFencedTransactions, withTypeormLock } from '../strategies';

async function sellInTransaction(scene: Scene, work: () => Promise<unknown>): Promise<void> {
  const { settings } = await withFencedTransactions(scene);
  await (await scene.start(settings, { options: { transaction: true }, work })).sell();
}

async function catchDuplicate(scene: Scene): Promise<void> {
  await scene.write();
  await scene.write().catch(() => undefined);
}

export const TRANSACTIONS: Faults = {
  'A method catches the error of a query, and returns': (scene) =>
    sellInTransaction(scene, () => catchDuplicate(scene)),

  'A method catches the error of a query, and sends another': (scene) =>
    sellInTransaction(scene, () => catchDuplicate(scene).then(() => scene.query('DELETE FROM stock'))),

  async 'A method catches the error of a query, and sends another, with typeormLock()'(scene) {
    const work = () => catchDuplicate(scene).then(() => scene.query('DELETE FROM stock'));
    await (await scene.start((await withTypeormLock(scene)).settings, { work })).sell();
  },

  async 'Un-awaited code writes after its call has failed'(scene) {
    let write!: () => Promise<unknown>;
    await sellInTransaction(scene, () => {
      write = AsyncResource.bind(() => scene.write());
      return Promise.reject(new Error('Sold out.'));
    });
    await scene.refused(write);
  },

  async 'An un-awaited locked call has written, and does not end'(scene) {
    const { settings } = await withFencedTransactions(scene);
    let end!: (result: unknown) => void;
    const work = () =>
      new Promise((written) => {
        const endless = () =>
          scene
            .write()
            .then(written)
            .then(() => new Promise((resolve) => (end = resolve)));
        app.locks.run('cart:7', endless, { transaction: true }).catch(written);
      });
    // The commit waits for that call for one `ttl`, and for at least ten seconds.
    const app = await scene.start(settings, { options: { transaction: true, ttl: '10s' }, work });
    await app.sell();
    end('late');
  },

  'A method sends COMMIT itself': (scene) => sellInTransaction(scene, () => scene.query('COMMIT')),
};
