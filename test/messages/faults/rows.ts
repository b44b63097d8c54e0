import { outsideLocks } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { Stock } from '../../support/typeorm/stock.entity';
import type { Faults, Scene } from '../scene';

const SALE = 'UPDATE stock SET quantity = quantity - 1';

async function withMappedStock(scene: Scene) {
  await scene.postgres();
  return scene.start({ strategy: typeormLock({ resources: { stock: Stock } }) });
}

/** Mapped rows, and rows that another session changes. */
export const ROWS: Faults = {
  async 'A mapped row is missing'(scene) {
    await (await withMappedStock(scene)).sell();
  },

  async "A mapped column can't hold the value of a key"(scene) {
    const { locks } = await withMappedStock(scene);
    await scene.refused(() => locks.run('stock:tea', () => 'sold'));
    await scene.logged(/can't hold/);
  },

  async 'A query in outsideLocks() waits for the mapped row of its method'(scene) {
    const { locks } = await withMappedStock(scene);
    await scene.write();
    const update = () => outsideLocks(() => scene.query(SALE));
    let waiting!: Promise<unknown>;
    await locks.run('stock:42', async () => {
      waiting = update();
      await scene.logged(/has a query in outsideLocks/);
    });
    await waiting;
    // The cure of the message.
    await locks.run('stock-run:42', update);
  },

  async "save() would undo another session's change, on MariaDB"(scene) {
    await scene.mariadb();
    await scene.write();
    const app = await scene.start({ strategy: typeormLock() });
    const rename = () =>
      app.get(DataSource).transaction(async (manager) => {
        const stock = await manager.findOneByOrFail(Stock, { id: 42 });
        await outsideLocks(() => scene.query(SALE));
        await manager.save(Object.assign(stock, { sku: 'green tea' }));
      });
    await scene.refused(() => app.locks.run('stock:42', rename));
  },
};
