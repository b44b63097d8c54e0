/** The error for an unknown option offers the options of its own place, and no others. */
import {
  createLocks,
  DistributedLock,
  DistributedLockInterceptor,
  ExclusiveJob,
  memoryLock,
  type Locks,
} from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { describeLockStrategy } from 'nestjs-distributed-lock/testing';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { lastValueFrom, of } from 'rxjs';

let locks: Locks;
beforeEach(async () => (locks = await createLocks({ strategy: memoryLock() })));
afterEach(() => locks.close());

const nothing = (): Promise<void> => Promise.resolve();
const decorate = (decorator: unknown): unknown =>
  (decorator as MethodDecorator)({}, 'sell', { value: nothing });

const PLACES = {
  DistributedLock: (options: never) => decorate(DistributedLock('stock', options)),
  ExclusiveJob: (options: never) => decorate(ExclusiveJob('stock', options)),
  interceptor: (options: never) => DistributedLockInterceptor.of('stock', options),
  run: (options: never) => locks.run('stock', nothing, options),
  acquire: async (options: never) => (await locks.acquire('stock', options)).release(),
  tryAcquire: async (options: never) => (await locks.tryAcquire('stock', options))?.release(),
  observe: (options: never) => lastValueFrom(locks.observe('stock', () => of(1), options)),
  lead: (options: never) => locks.lead('stock', nothing, options),
};
type Place = keyof typeof PLACES;

async function refusalOf(place: Place, options: object): Promise<string | undefined> {
  try {
    await PLACES[place](options as never);
    return undefined;
  } catch (error) {
    return (error as Error).message;
  }
}

const HOLD = 'strategy waitTime ttl holdAtMost holdAtLeast normalize';
const WORK = `${HOLD} whenLost whenUnavailable transaction noRollbackFor`;

describe('an unknown option', () => {
  it.each<[Place, string]>([
    ['DistributedLock', `${WORK} whenBusy limit shared batch`],
    ['ExclusiveJob', `${WORK} oncePerTick catchUp`],
    ['interceptor', `${WORK} limit shared inside`],
    ['run', `${WORK} whenBusy limit shared signal`],
    ['acquire', `${HOLD} limit shared signal`],
    ['tryAcquire', `${HOLD} limit shared signal`],
    ['observe', `${HOLD} limit shared signal transaction`],
    ['lead', 'strategy ttl retryDelay normalize signal'],
  ])('is answered with the options of %s', async (place, names) => {
    const list = /The options are (.+)\.$/.exec((await refusalOf(place, { maxItems: 1 })) ?? '')?.[1];
    expect(list?.split(', ').sort()).toEqual(names.split(' ').sort());
  });

  it('is translated only into an option of its place', async () => {
    expect(await refusalOf('run', { concurrency: 2 })).toContain('It is called "limit" here.');
    expect(await refusalOf('ExclusiveJob', { concurrency: 2 })).not.toContain('limit');
    expect(await refusalOf('lead', { timeout: 2 })).not.toContain('waitTime');
  });
});

it.each(Object.keys(PLACES) as Place[])('%s takes the options that calls of run() share', async (place) => {
  const shared = { waitTime: 1_000, whenBusy: 'throw', whenLost: 'ignore', limit: 1 };
  expect(await refusalOf(place, shared)).toBeUndefined();
});

describe('an option that would be ignored', () => {
  const url = 'redis://redis.invalid';
  const nodes = ['a', 'b', 'c'].map((host) => `redis://${host}.invalid`);
  const factories: [string, (options: never) => unknown, object, string[]][] = [
    ['memoryLock', memoryLock, {}, ['shutdownTimeout']],
    ['redisLock', redisLock, { url }, ['token', 'shutdownTimeout']],
    ['quorumLock', quorumLock, { nodes }, ['retryJitter', 'driftFactor', 'shutdownTimeout']],
    ['typeormLock', typeormLock, {}, ['isolationLevel', 'currentManager', 'deadlockRetries', 'purgeAfter']],
    ['typeormTransactions', typeormTransactions, {}, ['isolationLevel', 'currentManager']],
    ['describeLockStrategy', describeLockStrategy, {}, ['lease']],
  ];

  it.each(factories)('is refused by its name in %s', (where, factory, valid, names) => {
    for (const name of names)
      expect(() => factory({ ...valid, [name]: 1 } as never)).toThrow(
        `${where}: there is no option "${name}"`,
      );
  });

  it('is refused by the interceptor, which names its place', () => {
    expect(() => Reflect.construct(DistributedLockInterceptor, [{}]) as unknown).toThrow('forRoot({ http })');
  });
});
