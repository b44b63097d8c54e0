import { type ChildProcess, fork } from 'node:child_process';
import { once } from 'node:events';
import { createLocks } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { ORM_NAMES } from '../support/orms/orms';
import { createStock, quantityOf } from '../support/orms/orm-application';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { shareOf } from '../support/servers/twins';
import { describeWithTwin } from '../support/typeorm/lock-bench';

const WORKER = compiledWorker(require.resolve('./orm-seller.worker'));

describeWithTwin('MariaDB', 'two servers', (bench, isPostgres) => {
  describe.each(shareOf(ORM_NAMES, Number(isPostgres), 2))('with %s', (name) => {
    let redis: RedisServer;
    let first: ChildProcess;
    let second: ChildProcess;
    const answerOf = async (seller: ChildProcess) => (await once(seller, 'message'))[0] as unknown;
    const ask = (seller: ChildProcess, order: number | string) => (seller.send(order), answerOf(seller));

    beforeAll(async () => {
      redis = await startRedis();
      const env = { ...process.env, SELLER: [name, bench.server.url, redis.url].join(' ') };
      [first, second] = [fork(WORKER, [], { execArgv: [], env }), fork(WORKER, [], { execArgv: [], env })];
      await Promise.all([first, second].map(answerOf));
    });

    beforeEach(() => createStock(bench, 100));

    afterAll(() => Promise.all([first, second].map((seller) => ask(seller, 'close'))));

    afterAll(() => {
      for (const seller of [first, second]) seller.kill('SIGKILL');
      return redis.stop();
    });

    it('sell exactly 100 chairs to 300 buyers', async () => {
      const sold = await Promise.all([ask(first, 150), ask(second, 150)]);
      expect([Number(sold[0]) + Number(sold[1]), await quantityOf(bench)]).toEqual([100, 0]);
    });

    it('refuse a holder that has paused beyond its lease', async () => {
      const locks = await createLocks({ strategy: redisLock({ url: redis.url }) });
      expect(await ask(first, 'pause')).toBe('read');
      first.kill('SIGSTOP');
      const sale = ask(second, 1);
      // The second has the lock then, and waits for the fence of the first.
      await eventually(
        'the lease has passed on',
        async () => (await locks.inspect('stock:1')).holders[0]?.name.includes(String(second.pid)) === true,
      );
      await locks.close();
      first.kill('SIGCONT');
      expect([await ask(first, 'write'), await sale, await quantityOf(bench)]).toEqual(['LOCK_LOST', 1, 99]);
    });
  });
});
