import { setImmediate } from 'node:timers/promises';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  ClsPluginTransactional,
  TransactionHost,
  type TransactionalAdapter,
} from '@nestjs-cls/transactional';
import { ClsModule } from 'nestjs-cls';
import { afterCommit, LockModule, memoryLock, LockService } from '../../index.js';

describe('a transaction of an adapter that the library doesn’t know', () => {
  let app: TestingModule;
  afterEach(() => app.close());

  async function start(transact: (work: () => Promise<unknown>) => Promise<unknown>) {
    const adapter: TransactionalAdapter<unknown, string, object> = {
      connection: {},
      optionsFactory: () => ({
        getFallbackInstance: () => 'client',
        wrapWithTransaction: (_options, work, setTx) => (setTx('tx'), transact(work)),
      }),
    };
    const imports = [
      ClsModule.forRoot({ plugins: [new ClsPluginTransactional({ adapter })] }),
      LockModule.forRoot({ strategy: memoryLock() }),
    ];
    app = await (await Test.createTestingModule({ imports }).compile()).init();
    return { host: app.get<TransactionHost<typeof adapter>>(TransactionHost), locks: app.get(LockService) };
  }

  it('keeps its lock until the commit, also in a second attempt', async () => {
    const { host, locks } = await start((work) => work().catch(work).then(isHeld));
    const isHeld = async (): Promise<boolean> => (await locks.inspect('a')).held;
    const method = jest.fn().mockRejectedValueOnce(new Error('conflict'));
    expect([await host.withTransaction(() => locks.run('a', method)), await isHeld()]).toEqual([true, false]);
  });

  it('leaves no unhandled rejection when it fails in a thenable, as with Knex', async () => {
    const { host } = await start((work) => {
      const running = work();
      return { then: running.then.bind(running), finally: running.finally.bind(running) } as Promise<unknown>;
    });
    await expect(host.withTransaction(() => Promise.reject(new Error('no')))).rejects.toThrow('no');
    // Jest fails the test that runs when Node reports the rejection.
    await setImmediate();
  });

  it('leaves synchronous work synchronous', async () => {
    const { host } = await start(async (work) => typeof work());
    expect(await host.withTransaction(() => 1 as never)).toBe('number');
  });

  it('is left by afterCommit, also in a nested @Transactional()', async () => {
    const { host } = await start((work) => work());
    const tx = new Promise(
      (resolve) =>
        void host.withTransaction(() =>
          host.withTransaction(async () => afterCommit(() => resolve(host.tx))),
        ),
    );
    expect(await tx).toBe('client');
  });
});
