import { Injectable, Logger } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { eventually } from 'test/support/eventually';
import { LockTestingModule, TestLocks, withoutLocks } from '../../entries/testing.js';
import {
  assertLocked,
  DistributedLock,
  ExclusiveJob,
  Leader,
  LockService,
  outsideLocks,
  type LockError,
} from '../../index.js';

const UUID = '6F9619FF-8B86-D011-B42D-00C04FC964FF';

/** 'held', or the code of the error. */
function check(key?: string): string {
  try {
    assertLocked(key);
    return 'held';
  } catch (error) {
    return (error as LockError).code;
  }
}

/** Runs work in the present async context, but only when the returned function is called. */
function later<T>(work: () => T): () => Promise<T> {
  let start = (): void => undefined;
  const result = new Promise<void>((resolve) => (start = resolve)).then(work);
  return () => (start(), result);
}

@Injectable()
class Methods {
  readonly asLeader: string[] = [];

  @DistributedLock((keys: string | string[]) => keys)
  async locked<T>(_keys: string | string[], work: () => T): Promise<Awaited<T>> {
    return await work();
  }

  @DistributedLock('user:<name>', { normalize: true })
  async normalized(name: string): Promise<string[]> {
    return Promise.resolve([`user:${name}`, 'user:ann'].map(check));
  }

  @DistributedLock('stock:<id>', { batch: 10 })
  async batched(id: number, keys: string[]): Promise<string[]> {
    return Promise.resolve(keys.map(check));
  }

  @ExclusiveJob('job')
  async job(): Promise<string[] | undefined> {
    return Promise.resolve([check(), check('job')]);
  }

  @Leader('feed')
  lead(_signal: AbortSignal): void {
    this.asLeader.push(check(), check('feed'), check('other'));
  }
}

const [HELD, NOT_OWNED] = ['held', 'LOCK_NOT_OWNED'];

let app: TestingModule;

beforeAll(async () => {
  app = await Test.createTestingModule({
    imports: [LockTestingModule.forTest()],
    providers: [Methods],
  }).compile();
  Logger.overrideLogger(false);
  await app.init();
});
afterAll(() => app.close());

describe.each([
  ['TestLocks', () => app.get(Methods)],
  ['withoutLocks', () => withoutLocks(new Methods())],
])('assertLocked under %s', (_, methodsOf) => {
  it('passes for the keys of all calls around it, and no other', async () => {
    const methods = methodsOf();
    const keys = [undefined, 'a', 'b', 'c', 'd'];
    const seen = await methods.locked(['a', 'b'], () => methods.locked('c', () => keys.map(check)));
    expect(seen).toEqual([HELD, HELD, HELD, HELD, NOT_OWNED]);
    expect([check(), check('a')]).toEqual([NOT_OWNED, NOT_OWNED]);
  });

  it('passes for the normal form of a key', async () => {
    const methods = methodsOf();
    expect(await methods.normalized('Ann')).toEqual([HELD, HELD]);
    expect(await methods.locked(UUID, () => check(UUID.toLowerCase()))).toBe(HELD);
    expect(await methods.locked(UUID.toLowerCase(), () => check(UUID))).toBe(HELD);
  });

  it('passes in a batch and in a job', async () => {
    const methods = methodsOf();
    const results = await Promise.all([methods.batched(1, ['stock:1']), methods.batched(1, ['stock:2'])]);
    expect([...results, await methods.job()]).toEqual([[HELD], [NOT_OWNED], [HELD, HELD]]);
  });

  it('throws in outsideLocks', async () => {
    expect(await methodsOf().locked('a', () => outsideLocks(check))).toBe(NOT_OWNED);
  });

  it('throws in an un-awaited call that outlived its lock, though an outer one is held', async () => {
    const methods = methodsOf();
    const seen = await methods.locked('outer', async () => {
      const go = await methods.locked('inner', () => later(() => [undefined, 'inner', 'outer'].map(check)));
      return go();
    });
    expect(seen).toEqual([NOT_OWNED, NOT_OWNED, HELD]);
  });
});

describe('assertLocked', () => {
  it('passes in a leader, also in its unit test', async () => {
    const alone = withoutLocks(new Methods());
    alone.lead(new AbortController().signal);
    await eventually('it leads', () => app.get(Methods).asLeader.length > 0);
    for (const { asLeader } of [alone, app.get(Methods)]) expect(asLeader).toEqual([HELD, HELD, NOT_OWNED]);
  });

  it('passes inside lease.run only, until the release', async () => {
    const lease = await app.get(LockService).acquire('a');
    expect(check('a')).toBe(NOT_OWNED);
    await lease.run(async () => {
      expect(check('a')).toBe(HELD);
      await lease.release();
      expect(() => assertLocked('a')).toThrow(/"a", but has outlived the call that held it\. Await/);
    });
  });

  it('throws LockLostError for the lock that was lost', async () => {
    const locks = app.get(LockService);
    const work = async (): Promise<string[]> => {
      await app.get(TestLocks).makeLost('inner');
      return [undefined, 'inner', 'outer'].map(check);
    };
    const seen = await locks.run('outer', () => locks.run('inner', work, { whenLost: 'ignore' }));
    expect(seen).toEqual(['LOCK_LOST', 'LOCK_LOST', HELD]);
  });

  it('throws in a method that runs without its lock', async () => {
    app.get(TestLocks).makeUnavailable('away');
    const seen = await app
      .get(LockService)
      .run('away', () => [check(), check('away')], { whenUnavailable: 'run' });
    expect(seen).toEqual([NOT_OWNED, NOT_OWNED]);
  });

  it('says which locks there are, and what to do', async () => {
    expect(() => assertLocked()).toThrow(/needs a lock.*Call it from a method with @DistributedLock/);
    await expect(app.get(LockService).run('a', () => assertLocked('b'))).rejects.toThrow(
      /"b".*only inside "a"/,
    );
  });

  it.each(['', null, 7, ['a']])('refuses %p as a key', async (key) => {
    expect(await app.get(LockService).run('a', () => check(key as never))).toBe('LOCK_KEY');
  });
});
