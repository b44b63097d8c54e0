/**
 * Programs that wrap and mock each overloaded public function. They never run: `npm run typecheck` compiles them.
 *
 * An overload can break these while every plain call still compiles. `Parameters<…>`, generic wrappers and Jest read only the last
 * signature. A function typed as `typeof f` must fit all signatures, and its parameters get types only if all have the same type
 * parameters. Users have such programs, so change the signatures until these compile, and never a program.
 */
import type { DynamicModule } from '@nestjs/common';
import {
  DistributedLock,
  DistributedLockInterceptor,
  escapeSegment,
  ExclusiveJob,
  type Lease,
  type LockList,
  LockModule,
  type LockRequest,
  type LockService,
  type LockStrategy,
  type LockStrategyFactory,
  type LockTransactionsFactory,
  memoryLock,
} from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { LockDashboardModule } from 'nestjs-distributed-lock/dashboard';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import {
  lockedRow,
  type RowId,
  type RowLockSettings,
  type RowValues,
  typeormLock,
  type TypeormLockSettings,
  typeormTransactions,
  withLockedRows,
} from 'nestjs-distributed-lock/typeorm';
import { type Observable, of } from 'rxjs';
import type { EntityTarget, ObjectLiteral } from 'typeorm';

class Wallet {
  user!: number;
  currency!: string;
}

/** Wraps any function, as a helper for timing or retries does. */
declare function timed<All extends unknown[], Result>(
  wrapped: (...all: All) => Result,
): (...all: All) => Result;

declare const factory: LockStrategyFactory;
declare const lease: Lease;
declare const list: LockList;
declare const locks: LockService;
declare const module: DynamicModule;
// eslint-disable-next-line @typescript-eslint/no-explicit-any -- A fake knows no entity's type.
declare const rows: Map<RowId | undefined, any>;
declare const strategy: LockStrategy;
declare const request: LockRequest;
declare const transactions: LockTransactionsFactory;
declare const wallet: Wallet;

/* eslint-disable @typescript-eslint/no-unsafe-argument, @typescript-eslint/no-unsafe-return -- Wrappers pass on what they get. */
/** By the function's name in `libs/lock/api`. `overloads.spec.ts` checks that none is missing. */
export const PROGRAMS: Readonly<Record<string, readonly unknown[]>> = {
  clsTransactions: [
    ((settings) => clsTransactions({ waitTime: 1, ...settings })) satisfies typeof clsTransactions,
    (...all: Parameters<typeof clsTransactions>) => clsTransactions(...all),
    timed(clsTransactions)({ waitTime: 1 }) satisfies LockTransactionsFactory,
    (() => transactions) satisfies typeof clsTransactions,
    jest.mocked(clsTransactions).mockReturnValue(transactions).mock.calls[0][0]?.waitTime?.toFixed(),
  ],
  DistributedLock: [
    ((key, settings) => DistributedLock(key, { ttl: 1, ...settings })) satisfies typeof DistributedLock,
    (...all: Parameters<typeof DistributedLock>) => DistributedLock(...all),
    timed(DistributedLock)('stock:<id>', { ttl: 1 }),
    (() => () => undefined) satisfies typeof DistributedLock,
    jest
      .mocked(DistributedLock)
      .mockReturnValue(() => undefined)
      .mock.calls[0][1]?.ttl?.toFixed(),
  ],
  'DistributedLockInterceptor.constructor': [
    class extends DistributedLockInterceptor {
      constructor(...all: ConstructorParameters<typeof DistributedLockInterceptor>) {
        super(...all);
      }
    },
    class extends DistributedLockInterceptor {} satisfies typeof DistributedLockInterceptor,
    DistributedLockInterceptor satisfies new () => DistributedLockInterceptor,
    jest.mocked(DistributedLockInterceptor).mockImplementation(() => new DistributedLockInterceptor()),
  ],
  escapeSegment: [
    ((value) => escapeSegment(value).toLowerCase()) satisfies typeof escapeSegment,
    (...[value]: Parameters<typeof escapeSegment>) => escapeSegment(value.trim()),
    timed(escapeSegment)('a:b') satisfies string,
    ['a:b'].map(escapeSegment) satisfies string[],
    (() => 'escaped') satisfies typeof escapeSegment,
    jest.mocked(escapeSegment).mockImplementation((value) => value.trim()),
  ],
  ExclusiveJob: [
    ((key, settings) => ExclusiveJob(key, { ttl: 1, ...settings })) satisfies typeof ExclusiveJob,
    (...all: Parameters<typeof ExclusiveJob>) => ExclusiveJob(...all),
    timed(ExclusiveJob)('report', { oncePerTick: true }),
    (() => () => undefined) satisfies typeof ExclusiveJob,
    jest
      .mocked(ExclusiveJob)
      .mockReturnValue(() => undefined)
      .mock.calls[0][1]?.catchUp?.toFixed(),
  ],
  'LockDashboardModule.forRoot': [
    ((options) =>
      LockDashboardModule.forRoot({ path: 'a', ...options })) satisfies typeof LockDashboardModule.forRoot,
    (...all: Parameters<typeof LockDashboardModule.forRoot>) => LockDashboardModule.forRoot(...all),
    timed(LockDashboardModule.forRoot)({ guards: 'none' }) satisfies DynamicModule,
    (() => module) satisfies typeof LockDashboardModule.forRoot,
    jest.spyOn(LockDashboardModule, 'forRoot').mockReturnValue(module).mock.calls[0][0].release satisfies
      boolean | undefined,
  ],
  lockedRow: [
    ((entity, id) => lockedRow(entity, id)) satisfies typeof lockedRow,
    ((...all) => lockedRow(...all)) satisfies typeof lockedRow,
    (...all: Parameters<typeof lockedRow>) => lockedRow(...all),
    timed(lockedRow)(Wallet, 1) satisfies Promise<Wallet>,
    lockedRow satisfies <E extends ObjectLiteral>(entity: EntityTarget<E>, id?: RowId) => Promise<E>,
    lockedRow satisfies <E extends ObjectLiteral>(
      entity: EntityTarget<E>,
      values: RowValues<E>,
    ) => Promise<E>,
    (async (_entity, id) => rows.get(id)) satisfies typeof lockedRow,
    (async <E extends ObjectLiteral>(_entity: EntityTarget<E>, id?: RowId) =>
      rows.get(id) as E) satisfies typeof lockedRow,
    (async <E extends ObjectLiteral>(_entity: EntityTarget<E>, _id?: RowId | RowValues<E>) =>
      rows.get(1) as E) satisfies typeof lockedRow,
    jest.mocked(lockedRow).mockResolvedValue(wallet).mock.calls[0][1] satisfies RowId | undefined,
    jest.mocked(lockedRow)(Wallet, { user: 7 }),
    // @ts-expect-error: the row keeps its entity's type.
    (row: Awaited<ReturnType<typeof lockedRow<Wallet>>>) => row.curency,
  ],
  'LockModule.forRoot': [
    ((options) => LockModule.forRoot({ isGlobal: true, ...options })) satisfies typeof LockModule.forRoot,
    (...all: Parameters<typeof LockModule.forRoot>) => LockModule.forRoot(...all),
    timed(LockModule.forRoot)({ strategy: factory }) satisfies DynamicModule,
    (() => module) satisfies typeof LockModule.forRoot,
    jest.spyOn(LockModule, 'forRoot').mockReturnValue(module).mock.calls[0][0]?.defaults?.ttl?.toFixed(),
  ],
  'LockService.acquire': [
    ((key, options) => locks.acquire(key, { ttl: 1, ...options })) satisfies LockService['acquire'],
    (...all: Parameters<LockService['acquire']>) => locks.acquire(...all),
    timed(locks.acquire.bind(locks))('stock:1', { ttl: 1 }) satisfies Promise<Lease>,
    (async () => lease) satisfies LockService['acquire'],
    jest.spyOn(locks, 'acquire').mockResolvedValue(lease).mock.calls[0][1]?.ttl?.toFixed(),
  ],
  'LockService.list': [
    ((options) => locks.list({ limit: 1, ...options })) satisfies LockService['list'],
    (...all: Parameters<LockService['list']>) => locks.list(...all),
    timed(locks.list.bind(locks))({ limit: 1 }) satisfies Promise<LockList>,
    (async () => list) satisfies LockService['list'],
    jest.spyOn(locks, 'list').mockResolvedValue(list).mock.calls[0][0]?.limit?.toFixed(),
  ],
  'LockService.observe': [
    ((key, source, options) => locks.observe(key, source, options)) satisfies LockService['observe'],
    (...all: Parameters<LockService['observe']>) => locks.observe(...all),
    timed(locks.observe.bind(locks))('stock:1', () => of(1)) satisfies Observable<unknown>,
    ((_key, source) => source(lease)) satisfies LockService['observe'],
    jest.spyOn(locks, 'observe').mockImplementation((_key, source) => source(lease)),
  ],
  'LockService.run': [
    ((key, work, options) => locks.run(key, work, options)) satisfies LockService['run'],
    (...all: Parameters<LockService['run']>) => locks.run(...all),
    timed(locks.run.bind(locks))('stock:1', () => 1, { ttl: 1 }) satisfies Promise<unknown>,
    (async (_key, work) => work(lease)) satisfies LockService['run'],
    (async <T>(_key: unknown, work: (held: Lease) => Promise<T> | T) =>
      work(lease)) satisfies LockService['run'],
    jest.spyOn(locks, 'run').mockImplementation(async (_key, work) => work(lease)),
  ],
  'LockService.tryAcquire': [
    ((key, options) => locks.tryAcquire(key, { ttl: 1, ...options })) satisfies LockService['tryAcquire'],
    (...all: Parameters<LockService['tryAcquire']>) => locks.tryAcquire(...all),
    timed(locks.tryAcquire.bind(locks))('stock:1', { ttl: 1 }) satisfies Promise<Lease | null>,
    (async () => null) satisfies LockService['tryAcquire'],
    jest.spyOn(locks, 'tryAcquire').mockResolvedValue(null).mock.calls[0][1]?.ttl?.toFixed(),
  ],
  'LockStrategy.acquire': [
    ((given: LockRequest) => strategy.acquire({ ...given, ttl: 1 })) satisfies LockStrategy['acquire'],
    ((given) => strategy.acquire(given)) satisfies LockStrategy['acquire'],
    (...all: Parameters<LockStrategy['acquire']>) => strategy.acquire(...all),
    strategy.acquire
      .bind(strategy)(request)
      .then((held) => held.key),
    (() => Promise.reject(new Error('down'))) satisfies LockStrategy['acquire'],
    jest.spyOn(strategy, 'acquire').mockImplementation((given) => strategy.acquire(given)),
  ],
  memoryLock: [
    ((settings) => memoryLock({ resources: ['stock'], ...settings })) satisfies typeof memoryLock,
    (...all: Parameters<typeof memoryLock>) => memoryLock(...all),
    timed(memoryLock)() satisfies LockStrategyFactory,
    (() => factory) satisfies typeof memoryLock,
    jest.mocked(memoryLock).mockReturnValue(factory).mock.calls[0][0]?.resources?.join(),
  ],
  quorumLock: [
    ((settings) => quorumLock({ prefix: 'shop:', ...settings })) satisfies typeof quorumLock,
    (...all: Parameters<typeof quorumLock>) => quorumLock(...all),
    timed(quorumLock)({ nodes: ['a', 'b', 'c'] }) satisfies LockStrategyFactory,
    (() => factory) satisfies typeof quorumLock,
    jest.mocked(quorumLock).mockReturnValue(factory).mock.calls[0][0].nodeTimeout?.toFixed(),
  ],
  redisLock: [
    ((settings) => redisLock({ prefix: 'shop:', ...settings })) satisfies typeof redisLock,
    (...all: Parameters<typeof redisLock>) => redisLock(...all),
    timed(redisLock)({ replicas: 1 }) satisfies LockStrategyFactory,
    (() => factory) satisfies typeof redisLock,
    jest.mocked(redisLock).mockReturnValue(factory).mock.calls[0][0].replicas?.toFixed(),
  ],
  typeormLock: [
    ((settings) => typeormLock({ maxConnections: 3, ...settings })) satisfies typeof typeormLock,
    ((settings) => typeormLock(settings)) satisfies typeof typeormLock,
    ((settings?: TypeormLockSettings) => typeormLock(settings)) satisfies typeof typeormLock,
    <Entities>(settings: RowLockSettings<Entities>) => typeormLock({ maxConnections: 3, ...settings }),
    (...all: Parameters<typeof typeormLock>) => typeormLock(...all),
    timed(typeormLock)({ resources: { wallet: Wallet } }) satisfies LockStrategyFactory,
    (() => factory) satisfies typeof typeormLock,
    jest.mocked(typeormLock).mockReturnValue(factory).mock.calls[0][0]?.maxConnections?.toFixed(),
  ],
  typeormTransactions: [
    ((settings) => typeormTransactions({ ttl: 1, ...settings })) satisfies typeof typeormTransactions,
    (...all: Parameters<typeof typeormTransactions>) => typeormTransactions(...all),
    timed(typeormTransactions)({ ttl: 1 }) satisfies LockTransactionsFactory,
    (() => transactions) satisfies typeof typeormTransactions,
    jest.mocked(typeormTransactions).mockReturnValue(transactions).mock.calls[0][0]?.ttl?.toFixed(),
  ],
  withLockedRows: [
    ((rowOf, work) => withLockedRows(rowOf, work)) satisfies typeof withLockedRows,
    ((rowOf, work) =>
      withLockedRows((entity, id) => rowOf(entity, id), work)) satisfies typeof withLockedRows,
    (...all: Parameters<typeof withLockedRows>) => withLockedRows(...all),
    timed(withLockedRows)(
      () => wallet,
      async () => 1,
    ) satisfies Promise<number>,
    ((_rowOf, work) => work()) satisfies typeof withLockedRows,
    jest.mocked(withLockedRows).mockImplementation((rowOf, work) => [rowOf(Wallet, 1), work()]),
  ],
};
