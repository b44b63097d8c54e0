import { AsyncResource } from 'node:async_hooks';
import { BadRequestException, UnauthorizedException } from '@nestjs/common';
import { EventEmitter2, EventEmitterModule, OnEvent } from '@nestjs/event-emitter';
import { DistributedLock, LockModule } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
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

async function askForRepeatableRead(scene: Scene) {
  const app = await scene.start({ strategy: typeormLock() });
  const db = app.get(DataSource);
  const read = () => db.transaction('REPEATABLE READ', (manager) => manager.query('SELECT * FROM stock'));
  const lockedMethod = () => app.locks.run('stock:42', read);
  await scene.refused(lockedMethod);
  return { db, lockedMethod };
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

  async "A listener with its sender's key does not end"(scene) {
    const end = Promise.withResolvers<void>();
    class Totals {
      @OnEvent('sold')
      @DistributedLock('stock:42')
      async update(): Promise<void> {
        await end.promise;
      }
    }
    const { settings } = await withTypeormLock(scene);
    const imports = [LockModule.forRoot(settings), EventEmitterModule.forRoot()];
    const work = (): unknown => app.get(EventEmitter2).emit('sold');
    const app = await scene.start(undefined, { work }, { imports, providers: [Totals] });
    await app.sell();
    end.resolve();
  },

  async 'A method writes, and then refuses its request'(scene) {
    const work = () => scene.write().then(() => Promise.reject(new UnauthorizedException()));
    await (await scene.start((await withTypeormLock(scene)).settings, { work })).sell();
    await scene.logged(/writes were undone/);
  },

  async 'A transaction inside a method undoes the writes that noRollbackFor should keep'(scene) {
    const refuse = () => scene.write().then(() => Promise.reject(new BadRequestException()));
    const work = (): Promise<unknown> => app.get(DataSource).transaction(refuse);
    const { settings } = await withTypeormLock(scene);
    const app = await scene.start(settings, { options: { noRollbackFor: [BadRequestException] }, work });
    await app.sell();
    await scene.logged(/noRollbackFor/);
  },

  async 'A method begins a transaction with REPEATABLE READ, on PostgreSQL'(scene) {
    await scene.postgres();
    await askForRepeatableRead(scene);
  },

  async 'A method begins a transaction with REPEATABLE READ, on MariaDB'(scene) {
    await scene.mariadb();
    const { db, lockedMethod } = await askForRepeatableRead(scene);
    // The cure of the message.
    expect(await db.transaction('REPEATABLE READ', () => lockedMethod())).toEqual([]);
  },

  'A method sends COMMIT itself': (scene) => sellInTransaction(scene, () => scene.query('COMMIT')),
};
