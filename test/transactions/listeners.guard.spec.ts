/** Listeners that their sender can't await. Each sale reads the quantity, and writes one more. */
import { setTimeout as sleep } from 'node:timers/promises';
import { Injectable, Logger } from '@nestjs/common';
import { CqrsModule, EventBus } from '@nestjs/cqrs';
import { EventEmitter2, EventEmitterModule, OnEvent } from '@nestjs/event-emitter';
import { outsideLocks, type LockModuleOptions } from 'nestjs-distributed-lock';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { describeWithTwin, outcome } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';

type Work = () => Promise<unknown>;

@Injectable()
class LaterListeners {
  @OnEvent('async', { async: true })
  @OnEvent('nextTick', { nextTick: true })
  @OnEvent('promisify', { async: true, promisify: true })
  async listen({ work }: { readonly work: Work }): Promise<unknown> {
    return await work();
  }

  @OnEvent('async')
  @OnEvent('nextTick')
  async slower({ begun }: { readonly begun: Promise<void> }): Promise<void> {
    await begun;
  }
}

describeWithTwin('MariaDB', 'a listener', (bench) => {
  let app: OrmApplication;
  let heard: Promise<string>[];

  const quantity = async () => (await bench.dataSource.manager.findOneByOrFail(Stock, { id: 1 })).quantity;
  async function sell(
    between: () => unknown = () => undefined,
    manager = bench.dataSource.manager,
  ): Promise<void> {
    const stock = await manager.findOneByOrFail(Stock, { id: 1 });
    await between();
    await manager.update(Stock, 1, { quantity: stock.quantity + 1 });
  }

  async function start(options: LockModuleOptions): Promise<void> {
    heard = [];
    // Each test has a new store, whose tokens begin again.
    await bench.dataSource.query('DELETE FROM distributed_lock');
    await bench.dataSource.createQueryBuilder().delete().from(Stock).execute();
    await bench.dataSource.manager.insert(Stock, { id: 1, sku: 'tea', quantity: 0 });
    const imports = [EventEmitterModule.forRoot(), CqrsModule.forRoot()];
    app = await startWithOrm(options, {
      imports,
      providers: [{ provide: DataSource, useValue: bench.dataSource }, LaterListeners],
    });
    const listen = (event: unknown) => {
      heard.push(outcome((event as { work: Work }).work()));
      return heard.at(-1);
    };
    // emitAsync() waits for what its listeners return.
    app.module.get(EventEmitter2).on('sold', listen as (event: unknown) => void);
    app.module.get(EventBus).subscribe((event) => void listen(event));
  }
  afterEach(() => app.module.close());

  const emit = (work: Work) => void app.module.get(EventEmitter2).emit('sold', { work });
  const publish = (work: Work) => void app.module.get(EventBus).publish({ work });

  describe.each<[string, LockModuleOptions, boolean]>([
    ['typeormLock()', { strategy: typeormLock() }, true],
    ['a fenced transaction', { transactions: typeormTransactions() }, true],
    ['a plain lock', {}, false],
  ])('under %s', (_, options, transaction) => {
    const locked = (work: Work, key = 'stock:1') => app.locks.run(key, () => work(), { transaction });
    const saleBeside = (send: (work: Work) => void) => () =>
      sell(() => (send(() => locked(sell)), sleep(50)));

    beforeEach(() => start(options));

    it.each([
      ['emit()', emit],
      ['publish()', publish],
    ])("of %s with its sender's key runs after that method", async (_title, send) => {
      await locked(saleBeside(send));
      const atCommit = await quantity();
      expect([await Promise.all(heard), await quantity()]).toEqual([['fine'], 2]);
      if (transaction) expect(atCommit).toBe(2);
    });

    it('with another key, or of emitAsync(), runs while its sender waits for it', async () => {
      await locked(async () => {
        const ran = gate();
        emit(() => locked(() => Promise.resolve(ran.open()), 'mail:1'));
        await ran.passed;
        await app.module.get(EventEmitter2).emitAsync('sold', { work: () => locked(sell) });
      });
      expect([await Promise.all(heard), await quantity()]).toEqual([['fine', 'fine'], 1]);
    });

    it.each(['async', 'nextTick'])(
      'with %s runs after the method that awaits emitAsync(), also beside a slower listener',
      async (name) => {
        const begun = gate();
        const work = async () => void (heard.push(outcome(locked(sell))), begun.open());
        const send = () => app.module.get(EventEmitter2).emitAsync(name, { work, begun: begun.passed });
        await locked(() => sell(() => send().then(() => sleep(50))));
        expect([await Promise.all(heard), await quantity()]).toEqual([['fine'], 2]);
      },
    );

    it.each(['prependListener', 'once'] as const)(
      'with async of %s() runs after its sender too',
      async (add) => {
        const [emitter, begun] = [app.module.get(EventEmitter2), gate()];
        emitter[add]('async', () => void (heard.push(outcome(locked(sell))), begun.open()), { async: true });
        const send = () => emitter.emitAsync('async', { work: async () => undefined, begun: begun.passed });
        await locked(() => sell(() => send().then(() => sleep(50))));
        expect([await Promise.all(heard), await quantity()]).toEqual([['fine'], 2]);
      },
    );

    it('of an emitAsync() that a listener of emit() awaits runs after the first sender', async () => {
      const forward = (work: Work) => emit(() => app.module.get(EventEmitter2).emitAsync('sold', { work }));
      await locked(saleBeside(forward));
      expect([await Promise.all(heard), await quantity()]).toEqual([['fine', 'fine'], 2]);
    });

    if (transaction)
      it('with async that returns its call is logged if its sender throws', async () => {
        const [emitter, begun] = [app.module.get(EventEmitter2), gate()];
        const logged = jest.spyOn(Logger.prototype, 'error').mockImplementation(() => undefined);
        emitter.on('other', (() => (begun.open(), locked(sell))) as () => void, { async: true });
        const method = () =>
          emitter
            .emitAsync('other')
            .then(() => begun.passed)
            .then(() => Promise.reject(new Error('no')));
        await expect(locked(method)).rejects.toThrow('no');
        await eventually('it is logged', () =>
          logged.mock.calls.join().includes('its sender was rolled back'),
        );
        logged.mockRestore();
        expect(await quantity()).toBe(0);
      });

    it('that makes its call only after emitAsync() has settled runs after that method', async () => {
      const settled = gate();
      const work = async () => void heard.push(outcome(settled.passed.then(() => locked(sell))));
      const send = () => app.module.get(EventEmitter2).emitAsync('sold', { work });
      await locked(() =>
        sell(() =>
          send()
            .then(settled.open)
            .then(() => sleep(50)),
        ),
      );
      expect([await Promise.all(heard), await quantity()]).toEqual([['fine', 'fine'], 2]);
    });

    it('with promisify, or with async on an async function, gives emitAsync() its result', async () => {
      const emitter = app.module.get(EventEmitter2);
      const work = () => locked(() => sell().then(quantity));
      emitter.on('promisify', (async () => await work()) as () => void, { async: true });
      expect(await locked(() => emitter.emitAsync('promisify', { work }))).toEqual([1, 2]);
    });

    it('in outsideLocks() waits for the release', async () => {
      await locked(saleBeside((work) => emit(() => outsideLocks(work))));
      expect([await Promise.all(heard), await quantity()]).toEqual([['fine'], 2]);
    });

    if (transaction)
      it('stores nothing if its sender throws', async () => {
        const failing = () => saleBeside(emit)().then(() => Promise.reject(new RangeError('declined')));
        await expect(locked(failing)).rejects.toThrow('declined');
        await Promise.all(heard);
        expect(await quantity()).toBe(0);
      });
  });

  it('with async can be removed by off()', async () => {
    await start({});
    const [emitter, listener] = [app.module.get(EventEmitter2), () => undefined];
    emitter.on('other', listener, { async: true });
    emitter.off('other', listener);
    expect(emitter.listenerCount('other')).toBe(0);
  });

  it('runs at once under a plain lock if its event has the manager of a transaction', async () => {
    await start({});
    const order = async (manager: EntityManager) => {
      const work = () => app.locks.run('stock:1', () => sell(undefined, manager));
      app.module.get(EventEmitter2).emit('sold', { work, manager });
      await Promise.race([heard[0], sleep(10_000, undefined, { ref: false })]);
    };
    await app.locks.run('stock:1', () => bench.dataSource.transaction(order));
    expect([await Promise.all(heard), await quantity()]).toEqual([['fine'], 1]);
  });

  it('fails its sender aloud and at once if its rollback undoes a write of that', async () => {
    await start({ strategy: typeormLock() });
    const written = gate();
    const listener = async () => {
      await bench.dataSource.manager.insert(Stock, { id: 2, sku: 'cup', quantity: 0 });
      written.open();
      await app.locks.run('stock:1', () => sell());
      throw new RangeError('declined');
    };
    const order = async () => {
      emit(() => app.locks.run('customer:1', listener));
      await written.passed;
      await sell();
    };
    await expect(app.locks.run('stock:1', order, { ttl: '1h' })).rejects.toThrow('code that ran beside it');
    expect(await quantity()).toBe(0);
  });

  it('fails a sender that waits for it, after 30 seconds', async () => {
    await start({ strategy: typeormLock(), defaults: { waitTime: 1_000 } });
    const timers = jest.spyOn(globalThis, 'setTimeout');
    const waiting = app.locks.run('stock:1', async () => {
      await sell();
      emit(() => app.locks.run('stock:1', () => sell()));
      const [timeIsUp] = timers.mock.calls.findLast(([, delay]) => delay === 30_000) ?? [];
      timeIsUp?.();
      await Promise.all(heard);
    });
    await expect(waiting.finally(() => timers.mockRestore())).rejects.toThrow('write await emitAsync');
    expect(await quantity()).toBe(0);
  });

  it("with a transaction of its own doesn't fail the order of a transaction with a lock", async () => {
    await start({});
    await bench.dataSource.transaction('READ COMMITTED', async (manager) => {
      await app.locks.run('stock:1', () => sell(undefined, manager));
      const asked = gate();
      emit(() =>
        bench.dataSource.transaction((own) => {
          const inserting = own.insert(Stock, { id: 2, sku: 'cup', quantity: 0 });
          asked.open();
          return inserting;
        }),
      );
      await asked.passed;
      await manager.count(Stock);
    });
    expect([await Promise.all(heard), await quantity(), await bench.dataSource.manager.count(Stock)]).toEqual(
      [['fine'], 1, 2],
    );
  });
});
