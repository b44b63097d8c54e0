import { inspect } from 'node:util';
import { Logger, Module } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { ClsPluginTransactional } from '@nestjs-cls/transactional';
import { ClsModule } from 'nestjs-cls';
import { LockModule, LockService, memoryLock } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { DATA_LAYERS } from '../../support/cls/data-layers';
import { eventually } from '../../support/eventually';
import { TcpProxy } from '../../support/tcp-proxy';
import { describeOnDatabases, lockRequest } from '../../support/typeorm/lock-bench';
import { openDataSource } from '../../support/typeorm/lock-data-source';

describeOnDatabases('the password of the database', (bench) => {
  let told: unknown[];
  beforeEach(() => {
    told = [];
    for (const level of ['warn', 'error', 'log'] as const)
      jest.spyOn(Logger.prototype, level).mockImplementation((...line: unknown[]) => void told.push(line));
  });
  afterEach(() => jest.restoreAllMocks());

  const failure = (call: Promise<unknown>): Promise<unknown> =>
    call.then(
      () => Promise.reject(new Error('It did not fail.')),
      (error: unknown) => told.push(error),
    );
  const text = (): string => inspect(told, { depth: 12, showHidden: true, maxStringLength: null });

  it('is in no error of TypeORM’s locks and transactions when connections break', async () => {
    const proxy = await TcpProxy.open(bench.server);
    const url = Object.assign(new URL(bench.server.url), { port: proxy.port });
    const dataSource = await openDataSource(url.href);
    const [strategy, transactions] = [bench.strategy({}, dataSource), bench.transactions({}, dataSource)];
    const request = { fences: [{ key: 'fence', token: 1 }], signal: new AbortController().signal };
    const other = await bench.strategy().acquire(lockRequest('waited'));
    const held = await strategy.acquire(lockRequest('held'));
    const waiting = failure(strategy.acquire(lockRequest('waited')));
    await eventually('it waits', async () => (await strategy.inspect?.('waited'))?.waiters.length === 1);
    await failure(transactions.run(request, () => proxy.close()));
    await eventually('it is lost', () => held.signal.aborted);
    told.push(held.signal.reason);
    const later = [
      held.extend(60_000),
      strategy.acquire(lockRequest('new')),
      transactions.run(request, () => Promise.resolve()),
    ];
    await Promise.all([waiting, ...later.map(failure)]);
    await Promise.all([held.release(), other.release()]);
    await strategy.close?.();
    await dataSource.destroy().catch(() => undefined);
    expect(text()).toContain('ECONNREFUSED');
    expect(text()).not.toContain(url.password);
  });

  it.each(Object.entries(DATA_LAYERS))(
    'is in no error of clsTransactions when it is wrong: %s',
    async (_name, open) => {
      const layer = open(Object.assign(new URL(bench.server.url), { password: 'planted-secret' }).href);
      const client = { provide: 'CLIENT', useValue: layer.client };
      @Module({ providers: [client], exports: [client] })
      class ClientModule {}
      const plugins = [new ClsPluginTransactional({ imports: [ClientModule], adapter: layer.adapter })];
      const locks = LockModule.forRoot({
        strategy: memoryLock(),
        transactions: clsTransactions({ waitTime: '1s' }),
      });
      const app = await Test.createTestingModule({
        imports: [ClsModule.forRoot({ plugins }), locks],
      }).compile();
      await app.init();
      await failure(app.get(LockService).run('stock:1', () => undefined, { transaction: true }));
      await app.close();
      await layer.close();
      expect(text()).toContain('LOCK_UNAVAILABLE');
      expect(text()).not.toContain('planted-secret');
    },
  );
});
