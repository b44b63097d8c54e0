import { inspect } from 'node:util';
import { Redis } from 'ioredis';
import {
  createLocks,
  LockBusyError,
  LockConfigurationError,
  LockService,
  LockShutdownError,
  LockUnavailableError,
  memoryLock,
  type CreateLocksOptions,
  type StrategyContext,
} from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';

describe('createLocks', () => {
  it('excludes another script, and ends its connections with await using', async () => {
    const server = await startRedis();
    const admin = new Redis(server.url);
    const connections = async (): Promise<number> =>
      String(await admin.client('LIST'))
        .trim()
        .split('\n').length;
    try {
      {
        await using one = await createLocks({ strategy: redisLock({ url: server.url }) });
        await using two = await createLocks({
          strategy: redisLock({ url: server.url }),
          defaults: { waitTime: '10ms' },
        });
        expect(one).toBeInstanceOf(LockService);

        await one.run('migrations', async () => {
          // On a busy machine, Redis may not answer within that wait.
          const tryLock = () => two.acquire('migrations').catch((error: unknown) => error);
          let refusal: unknown;
          await eventually(
            'Redis answers',
            async () => !((refusal = await tryLock()) instanceof LockUnavailableError),
          );
          expect(refusal).toBeInstanceOf(LockBusyError);
          expect((await one.list()).locks).toMatchObject([{ key: 'migrations' }]);
        });
        expect(await two.run('migrations', () => 'done', { waitTime: '1m' })).toBe('done');
      }
      await eventually('only the admin is connected', async () => (await connections()) === 1);
    } finally {
      admin.disconnect();
      await server.stop();
    }
  });

  it('lets a holder finish when it is closed, and refuses later calls', async () => {
    const locks = await createLocks({ strategy: memoryLock(), shutdownTimeout: '1m' });
    const story: string[] = [];
    locks.events.on('released', () => story.push('released'));
    const lease = await locks.acquire('a');

    const closing = locks.close().then(() => story.push('closed'));
    await expect(locks.acquire('a', { waitTime: '1m' })).rejects.toThrow(LockShutdownError);
    lease.assertHeld();
    await lease.release();
    await Promise.all([closing, locks.close()]);

    expect(story).toEqual(['released', 'closed']);
    await expect(locks.acquire('a')).rejects.toThrow(LockShutdownError);
  });

  it.each([new Error('The store is down.', { cause: new Error('refused') }), undefined as never])(
    'passes on the error (%#) of a strategy that can do without a provider',
    async (failure) => {
      const probing = (nest: StrategyContext) => {
        expect(() => nest.get('settings')).toThrow('needs the provider settings');
        return memoryLock()(nest);
      };
      const failing = (nest: StrategyContext) =>
        Object.assign(probing(nest), { connect: () => Promise.reject(failure) });
      const broken = () => {
        throw failure;
      };

      await expect(createLocks({ strategy: failing })).rejects.toBe(failure);
      await expect(createLocks({ strategy: probing, strategies: { broken } })).rejects.toBe(failure);
    },
  );

  it.each(['hunter2@cache:6379', 'hunter2@cache', 'cache:6379,hunter2'])(
    'does not repeat the address %s, which it takes for a token',
    async (token) => {
      for (const strategy of [
        redisLock({ clientToken: token }),
        quorumLock({ nodes: [token, token, token] }),
      ]) {
        const error = await createLocks({ strategy }).catch((error: unknown) => error);

        expect(inspect(error)).toMatch(/Give an address as url|nodes\[0\] must be a URL/);
        expect(inspect(error)).not.toContain('hunter2');
      }
    },
  );

  it.each([
    [{}, /createLocks: strategy is missing/],
    [{ strategy: undefined }, /createLocks: strategy is missing/],
    [undefined, /createLocks: strategy is missing/],
    [{ strategy: memoryLock(), ttl: 5 }, /no option "ttl".*belong in defaults/],
    [{ strategy: memoryLock(), defaults: { ttl: 5 } }, /createLocks\({ defaults }\): ttl/],
    [{ strategy: typeormLock() }, /needs the provider DataSource.*sqlLock/],
    [{ strategy: typeormLock(), strategies: { b: typeormLock({ dataSource: 'b' }) } }, /needs the provider/],
    [{ strategy: sqlLock({ dataSource: 'default' }) }, /needs the provider DataSource/],
    [{ strategy: redisLock({ clientToken: 'REDIS' }) }, /needs the provider REDIS.*its URL or its client/],
    [{ strategy: quorumLock({ nodes: ['ONE', 'TWO', 'THREE'] }) }, /needs the provider ONE/],
  ])('refuses %j', async (options, message) => {
    const creating = createLocks(options as CreateLocksOptions);

    await expect(creating).rejects.toThrow(LockConfigurationError);
    await expect(creating).rejects.toThrow(message);
  });
});
