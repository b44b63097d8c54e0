import { Injectable, Logger, type Provider } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import {
  createLocks,
  DistributedLock,
  ExclusiveJob,
  Leader,
  LockModule,
  LockService,
  type LockTransactions,
  memoryLock,
  type TransactionRequest,
} from 'nestjs-distributed-lock';
import { LockDashboardModule } from 'nestjs-distributed-lock/dashboard';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { readCommandLine } from '../../cli/argument-parser.js';
import { readLockOptions, resolveLockOptions } from '../../contracts/options/lock-options.js';
import { readRedisOptions } from '../../stores/redis-server/redis-address.js';

/** No test connects to these. */
const REDIS = 'redis://redis.invalid';
const POSTGRES = 'postgres://postgres.invalid/shop';
const NODES = ['redis://a.invalid', 'redis://b.invalid', 'redis://c.invalid'];

beforeEach(() => void jest.spyOn(Logger.prototype, 'log').mockImplementation());
afterEach(() => jest.restoreAllMocks());

describe('transaction as text', () => {
  /** The data sources in which a method and a call of the service have had a transaction. */
  async function transactionsOf(options: object, defaults: object, providers: Provider[] = []) {
    const begun: string[] = [];
    class Recorded implements LockTransactions {
      run<T>({ dataSource = 'the default' }: TransactionRequest, work: () => Promise<T>) {
        begun.push(dataSource);
        return work();
      }
      isActive = () => false;
    }
    @Injectable()
    class Sales {
      @DistributedLock('sale', options)
      async sell() {}
    }
    const app = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock(), transactions: () => new Recorded(), defaults })],
      providers: [Sales, ...providers],
    }).compile();
    await app.init();
    await app.get(Sales).sell();
    await app.get(LockService).run('sale', () => 1, options);
    await app.close();
    return begun;
  }

  it.each(['0', 'No', ' OFF ', '0\r', '"0"', 'FALSE\r'])('%j is off', async (transaction) => {
    expect(await transactionsOf({ transaction }, { transaction: true })).toEqual([]);
    expect(await transactionsOf({ limit: 2 }, { transaction })).toEqual([]);
    expect(await transactionsOf({ transaction, whenUnavailable: 'run' }, {})).toEqual([]);
  });

  it.each(['1', 'Yes', 'ON\r'])('%j is on', async (transaction) => {
    expect(await transactionsOf({ transaction }, {})).toEqual(['the default', 'the default']);
  });

  it.each([
    ['0', '0DataSource'],
    ['1', '1DataSource'],
    ['no', Symbol.for('TransactionHost_no')],
  ])('%j stays the name of a data source that exists', async (transaction, provide) => {
    const providers = [{ provide, useValue: {} }];
    expect(await transactionsOf({ transaction }, {}, providers)).toEqual([transaction, transaction]);
    expect(await transactionsOf({}, { transaction }, providers)).toEqual([transaction, transaction]);
    await expect(transactionsOf({ transaction, limit: 2 }, {}, providers)).rejects.toThrow('limit or shared');
  });

  it('needs no transactions when it is off', async () => {
    const locks = await createLocks({ strategy: memoryLock(), defaults: { transaction: '0' } });
    expect(await locks.run('sale', () => 1, { transaction: 'off' })).toBe(1);
    await locks.close();
  });

  it.each(['', ' \r', '""'])('%j is refused', (transaction) => {
    expect(() => readLockOptions({ transaction }, 'sell')).toThrow('transaction is empty');
  });
});

describe.each(['', ' \r'])('the empty text %j', (empty) => {
  const all = (names: string) => Object.fromEntries(names.split(' ').map((name) => [name, empty]));

  it('gives way to the default of the module, then of the library', () => {
    const names =
      'waitTime ttl holdAtMost holdAtLeast whenBusy whenLost whenUnavailable limit shared normalize';
    const defaults = { waitTime: 7, whenLost: 'ignore' } as const;
    const options = readLockOptions(all(names), 'sell');
    expect(resolveLockOptions(options, defaults)).toEqual(resolveLockOptions({}, defaults));
  });

  it('leaves tryAcquire a call that does not wait', async () => {
    const defaults = { waitTime: Infinity };
    const locks = await createLocks({ strategy: memoryLock(), defaults, shutdownTimeout: empty });
    const held = await locks.acquire('sale');
    expect(await locks.tryAcquire('sale', { waitTime: empty })).toBeNull();
    await expect(held.extend(empty)).rejects.toThrow('duration must be');
    await held.release();
    await locks.close();
  });

  it('is unset in decorators', () => {
    expect(() => {
      class Jobs {
        @DistributedLock('a', all('waitTime limit'))
        async sell() {}
        @ExclusiveJob('b', all('oncePerTick catchUp'))
        async settle() {}
        @Leader('c', all('ttl retryDelay'))
        async lead() {}
      }
      return Jobs;
    }).not.toThrow();
  });

  it.each([
    () => redisLock({ url: REDIS, ...all('bypass replicas afterRestart eviction takeAhead') }),
    () => quorumLock({ nodes: NODES, ...all('eviction retryDelay nodeTimeout') }),
    () => sqlLock({ url: POSTGRES, ...all('type createTable idleTimeout retryDelay timeout') }),
    () => typeormLock(all('maxConnections connectTimeout connectionWaitTime')),
    () => typeormTransactions(all('ttl waitTime')),
  ])('is unset in %s', (make) => expect(make()).toBeInstanceOf(Function));

  it('is unset in modules and in the command', () => {
    expect(LockModule.forRoot({ strategy: memoryLock(), isGlobal: empty }).global).toBe(true);
    expect(LockDashboardModule.forRoot({ guards: 'none', release: empty }).controllers).toHaveLength(1);
    expect(
      readCommandLine(['list', '--timeout', empty], { REDIS_URL: empty, DATABASE_URL: POSTGRES }),
    ).toMatchObject({ timeout: 5_000, address: { hosts: 'postgres.invalid' } });
  });

  it('is an unset port of Redis only beside a host', () => {
    expect(readRedisOptions('options', { host: 'cache', port: empty })().port).toBeUndefined();
    expect(readRedisOptions('options', { port: empty })().port).toBe(empty);
  });

  it('is no unset address, guard or strategy', () => {
    expect(() => redisLock({ url: empty })).toThrow('url is empty');
    expect(() => LockDashboardModule.forRoot({ guards: empty as never })).toThrow('guards are missing');
    expect(() => readLockOptions({ strategy: '' }, 'sell')).toThrow('strategy must be');
  });
});

describe('choices in capitals', () => {
  it('are read in the options of a lock', () => {
    const typed = { whenBusy: 'SKIP', whenLost: 'Ignore\r', whenUnavailable: ' RUN' };
    expect(readLockOptions(typed as never, 'sell')).toEqual({
      whenBusy: 'skip',
      whenLost: 'ignore',
      whenUnavailable: 'run',
    });
  });

  it('keep the contradiction of catchUp', () => {
    const decorate = ExclusiveJob('a', { oncePerTick: true, catchUp: '1h', whenUnavailable: 'RUN' as never });
    expect(() => decorate({}, 'settle', { value: async () => {} })).toThrow('contradict');
  });

  it.each([
    () => redisLock({ url: REDIS, afterRestart: 'ALWAYS', eviction: 'Accept' }),
    () => quorumLock({ nodes: NODES, eviction: 'ACCEPT' }),
    () => typeormLock({ resources: { stock: { entity: 'Stock', mode: 'PESSIMISTIC_WRITE' as never } } }),
    () => LockDashboardModule.forRoot({ guards: 'NONE' as never }).module,
  ])('are read in %s', (make) => expect(make()).toBeInstanceOf(Function));

  it('are read by the command', () => {
    expect(readCommandLine(['SCHEMA', 'MySQL'], {})).toMatchObject({ action: 'schema', database: 'mysql' });
  });

  it('leave the getters of a class alone', () => {
    class Options {
      eviction = 'ACCEPT';
      get url() {
        return REDIS;
      }
    }
    expect(redisLock(new Options())).toBeInstanceOf(Function);
  });
});
