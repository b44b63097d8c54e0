import { Injectable } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { DistributedLock, Leader, LockBusyError, LockKeyError } from 'nestjs-distributed-lock';
import { LockTestingModule, TestLocks, withoutLocksByDefault } from 'nestjs-distributed-lock/testing';

// As in a setup file: before the classes are defined.
withoutLocksByDefault();

@Injectable()
class Shop {
  @DistributedLock('stock:<id>', { transaction: true })
  async buy(id?: number): Promise<string> {
    return `sold ${id}`;
  }
}

@Injectable()
class Outlet extends Shop {}

@Injectable()
class Feed {
  @Leader('feed')
  listen(): void {
    throw new Error('It leads without a lock.');
  }
}

describe('withoutLocksByDefault', () => {
  it('runs the methods of an object made by new', async () => {
    await expect(new Shop().buy(1)).resolves.toBe('sold 1');
  });

  it('still refuses a key without a value', async () => {
    await expect(new Shop().buy()).rejects.toThrow(LockKeyError);
  });

  it('lets a testing module start without a module of locks', async () => {
    const app = await (await Test.createTestingModule({ providers: [Shop, Outlet, Feed] }).compile()).init();
    await expect(app.get(Shop).buy(1)).resolves.toBe('sold 1');
    await expect(app.get(Outlet).buy(2)).resolves.toBe('sold 2');
    await app.close();
  });

  it.each([
    ['a class', Shop],
    ['a factory', { provide: Shop, useFactory: () => new Shop() }],
  ])('keeps the lock of %s in a module that has locks', async (_kind, provider) => {
    const testing = Test.createTestingModule({
      imports: [LockTestingModule.forTest()],
      providers: [provider],
    });
    const app = await (await testing.compile()).init();
    app.get(TestLocks).makeBusy('stock:1');
    await expect(app.get(Shop).buy(1)).rejects.toThrow(LockBusyError);
    await app.close();
  });
});
