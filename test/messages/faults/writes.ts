import { Global, Module } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { LockModule, type LockModuleSettings, memoryLock } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager } from 'typeorm';
import {
  addTransactionalDataSource,
  deleteDataSourceByName,
  initializeTransactionalContext,
  Propagation,
  runInTransaction,
  StorageDriver,
} from 'typeorm-transactional';
import { later } from '../../contract/transactions/application-bench';
import { byHand } from '../../programs/applications';
import { eventually } from '../../support/eventually';
import { openDataSource } from '../../support/typeorm/lock-data-source';
import { Stock } from '../../support/typeorm/stock.entity';
import type { Faults, Scene } from '../scene';

const RESTOCK = 'UPDATE stock SET quantity = 9';

/** An application whose stock has one row. */
async function shop(scene: Scene, strategy: LockModuleSettings['strategy']) {
  const { url } = await scene.postgres();
  await scene.write();
  const app = await scene.start({ strategy });
  const locked = (work: () => Promise<unknown>) => app.locks.run('stock:42', work);
  return { url, locked, locks: app.locks, db: app.get(DataSource) };
}

export const WRITES: Faults = {
  async 'A method writes in the transaction of its request'(scene) {
    const { db, locked } = await shop(scene, typeormLock());
    await scene.refused(() => byHand(db, (manager) => locked(() => manager.query(RESTOCK))));
  },

  async 'Un-awaited code writes through the manager of a transaction that has ended'(scene) {
    const { db, locked } = await shop(scene, typeormLock());
    let write!: () => Promise<string>;
    const refused = (manager: EntityManager) => scene.refused(() => manager.query(RESTOCK));
    await locked(() => db.transaction(async (manager) => void (write = later(() => refused(manager)))));
    await write();
  },

  async 'A method writes through a query runner that is older than its call'(scene) {
    const { db, locked } = await shop(scene, typeormLock());
    const runner = db.createQueryRunner();
    await scene.refused(() => locked(() => runner.query(RESTOCK)).finally(() => runner.release()));
  },

  async 'A second transaction writes a table that a call has changed in the first'(scene) {
    const { db, locked } = await shop(scene, memoryLock());
    const restock = (manager: EntityManager) => manager.query(RESTOCK);
    await scene.refused(() =>
      db.transaction((first) => locked(() => restock(first)).then(() => db.transaction(restock))),
    );
  },

  async 'An own transaction catches the error of a query that has joined it'(scene) {
    const { db, locked } = await shop(scene, memoryLock());
    await scene.refused(() =>
      db.transaction((manager) =>
        locked(() => manager.query(RESTOCK)).then(() => scene.write().catch(String)),
      ),
    );
  },

  async 'A method reads from a snapshot that is older than its lock'(scene) {
    const { db, locked } = await shop(scene, memoryLock());
    await scene.refused(() =>
      db.transaction('REPEATABLE READ', (manager) =>
        manager.count(Stock).then(() => locked(() => manager.count(Stock))),
      ),
    );
  },

  async 'A method without a transaction begins to write after it has lost its lock'(scene) {
    const { db, locks } = await shop(scene, memoryLock());
    await scene.refused(() =>
      locks.run('stock:42', async (lease) => {
        await locks.forceRelease('stock:42');
        await eventually('the loss is known', () => lease.isLost);
        await db.query(RESTOCK);
      }),
    );
  },

  async 'A method locks its mapped row on a second data source'(scene) {
    const { url, locked } = await shop(scene, typeormLock({ resources: { stock: Stock } }));
    const second = await openDataSource(url);
    await scene.refused(() =>
      locked(() => second.query('SELECT * FROM stock FOR UPDATE')).finally(() => second.destroy()),
    );
  },

  async 'A method writes with REQUIRES_NEW'(scene) {
    const { db, locked } = await shop(scene, typeormLock());
    initializeTransactionalContext({ storageDriver: StorageDriver.ASYNC_LOCAL_STORAGE });
    addTransactionalDataSource(db);
    const audit = () => runInTransaction(() => db.query(RESTOCK), { propagation: Propagation.REQUIRES_NEW });
    await scene.refused(() =>
      locked(() => runInTransaction(audit)).finally(() => deleteDataSourceByName('default')),
    );
  },

  async 'An application has two data sources without a name'(scene) {
    const { url } = await scene.postgres();
    const sources = [await openDataSource(url), await openDataSource(url)];
    const modules = sources.map((useValue) => {
      @Global()
      @Module({ providers: [{ provide: DataSource, useValue }], exports: [DataSource] })
      class Database {}
      return Database;
    });
    const imports = [...modules, LockModule.forRoot({ strategy: typeormLock() })];
    const app = await Test.createTestingModule({ imports }).compile();
    await scene.refused(() => app.init());
    await app.close().catch(() => undefined);
    await Promise.all(sources.map((source) => source.destroy()));
  },
};
