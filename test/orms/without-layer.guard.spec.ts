import { setTimeout as sleep } from 'node:timers/promises';
import { Injectable } from '@nestjs/common';
import { afterCommit, DistributedLock, type LockModuleOptions } from 'nestjs-distributed-lock';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { createStock, quantityOf, startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { ORM_NAMES, ORMS, type Orm } from '../support/orms/orms';
import { describeWithTwin } from '../support/typeorm/lock-bench';

@Injectable()
class Shop {
  @DistributedLock('stock:1', { transaction: false })
  async sell(_handle: unknown, work: () => unknown): Promise<void> {
    await work();
  }
}

describeWithTwin('MariaDB', 'without a data layer', (bench, isPostgres) => {
  describe.each(ORM_NAMES)('%s', (name) => {
    const option = { MikroORM: 'mikroOrm', Sequelize: 'sequelize' }[name];
    let orm: Orm;
    let app: OrmApplication;
    const start = async (options: LockModuleOptions = {}) => {
      app = await startWithOrm(options, { providers: [orm.provider, Shop] });
      return app.module.get(Shop);
    };

    beforeEach(async () => {
      await createStock(bench);
      orm = await ORMS[name](bench.server.url);
    });
    afterEach(() => app.module.close().then(() => orm.close()));

    it('rolls back if the lock is lost before the commit', async () => {
      const shop = await start();
      const failing = orm.transaction((handle) =>
        shop.sell(handle, () => orm.add(1, handle)).then(() => app.lose('stock:1')),
      );
      await expect(failing).rejects.toMatchObject({ code: 'LOCK_LOST' });
      expect(await quantityOf(bench)).toBe(0);
    });

    it('runs afterCommit() after that commit, with queries that work', async () => {
      const shop = await start();
      const added = gate<unknown>();
      await orm.transaction((handle) =>
        shop.sell(handle, async () => {
          await orm.add(1, handle);
          afterCommit(() => orm.add(1).then(added.open, added.open));
        }),
      );
      expect([await added.passed, await quantityOf(bench)]).toEqual([true, 2]);
    });

    it('refuses a lock after a read under REPEATABLE READ, but not one before it', async () => {
      const shop = await start();
      const sell = (handle: unknown) => shop.sell(handle, () => orm.add(1, handle));
      const late = (handle: unknown) =>
        orm.query('SELECT count(*) FROM distributed_lock', handle).then(() => sell(handle));
      await expect(orm.transaction(late, undefined, 'repeatable read')).rejects.toThrow(
        'with REPEATABLE READ',
      );
      const swallowing = async (handle: unknown) => {
        await orm.add(1, handle);
        const read = () => orm.query('SELECT count(*) FROM distributed_lock', handle);
        await read();
        await shop.sell(handle, () => read().catch(() => undefined)).catch(() => undefined);
      };
      await expect(orm.transaction(swallowing, undefined, 'repeatable read')).rejects.toThrow(
        'with REPEATABLE READ',
      );
      await orm.transaction(sell, undefined, 'repeatable read');
      await orm.transaction(late);
      expect(await quantityOf(bench)).toBe(2);
    });

    it('runs a call after such a read if it reads nothing there, or only locks rows', async () => {
      const shop = await start();
      const read = (handle: unknown, clause = '') =>
        orm.query(`SELECT id FROM distributed_lock ${clause}`, handle);
      const work = (handle: unknown) =>
        read(handle).then(() => shop.sell(handle, () => isPostgres || read(handle, 'FOR UPDATE')));
      await expect(orm.transaction(work, undefined, 'repeatable read')).resolves.toBeUndefined();
    });

    it.each([false, true])(
      'refuses the first write after a lost lock, and its commit (layer: %s)',
      async (hasLayer) => {
        const shop = await start(hasLayer ? { transactions: orm.transactions() } : {});
        const lose = () => app.lose('stock:1');
        for (const work of [
          () => orm.add(1, undefined, lose),
          () => orm.transaction((handle) => orm.add(1, handle).then(lose)),
        ])
          await expect(orm.request(() => shop.sell(undefined, work))).rejects.toMatchObject({
            name: 'LockLostError',
          });
        expect(await quantityOf(bench)).toBe(0);
      },
    );

    it('drops the afterCommit() of a savepoint that is rolled back', async () => {
      const [shop, hook] = [await start(), jest.fn()];
      const sell = (inner: unknown) =>
        shop.sell(inner, () => afterCommit(hook)).then(() => Promise.reject(new Error('declined')));
      await orm.transaction((handle) => expect(orm.transaction(sell, handle)).rejects.toThrow('declined'));
      await shop.sell(undefined, () => sleep(1));
      expect(hook).not.toHaveBeenCalled();
    });

    it('warns of nothing, and adds no member that a copy would get', async () => {
      const instance = (orm.provider as { useValue: object }).useValue;
      const before = { ...instance };
      await start();
      expect([app.warnings, { ...instance }]).toEqual([[], before]);
    });

    it('is left alone if it is switched off', async () => {
      const shop = await start({ integrations: { [option]: false } });
      const isHeld = await orm.transaction((handle) =>
        shop.sell(handle, () => undefined).then(() => app.isHeld('stock:1')),
      );
      expect([isHeld, app.warnings]).toEqual([false, []]);
      const both = startWithOrm(
        { integrations: { [option]: false }, transactions: orm.transactions() },
        { providers: [orm.provider] },
      );
      await expect(both).rejects.toThrow(`integrations: { ${option}: false }`);
    });
  });
});

it('a locked call runs beside a stub of MikroORM that has no context', async () => {
  const stubOf = (members: object, ...methods: string[]): unknown =>
    Object.create({ ...members, ...Object.fromEntries(methods.map((name) => [name, jest.fn()])) });
  const getEventManager = () => ({ registerSubscriber: jest.fn() });
  const em = stubOf({ getEventManager }, 'getContext', 'getTransactionContext', 'getConnection');
  const orm = stubOf({ em }, 'getMetadata', 'discoverEntity', 'isConnected');
  const { locks, module } = await startWithOrm({}, { providers: [{ provide: 'ORM', useValue: orm }] });
  expect(await locks.run('mail', () => 'sent', { transaction: false }).finally(() => module.close())).toBe(
    'sent',
  );
});
