import { setImmediate as turn } from 'node:timers/promises';
import { afterCommit, DistributedLock, outsideLocks } from 'nestjs-distributed-lock';
import { withoutLocks } from 'nestjs-distributed-lock/testing';

type Work = () => unknown;

class Shop {
  @DistributedLock('cart')
  async plain(work: Work): Promise<void> {
    await work();
  }

  @DistributedLock('stock', { transaction: true })
  async transactional(work: Work): Promise<void> {
    await work();
  }
}

const shop = withoutLocks(new Shop());
let steps: string[];
beforeEach(() => (steps = []));

const mail = () => afterCommit(() => steps.push('mail'));
const fail = () => Promise.reject(new Error('no funds'));
const ignore = () => undefined;

describe('afterCommit() under withoutLocks()', () => {
  it('runs after the outermost method, and before its caller goes on', async () => {
    await shop.plain(async () => {
      await shop.transactional(mail);
      await turn();
      steps.push('last step');
    });
    expect(steps).toEqual(['last step', 'mail']);
  });

  it.each<[string, Work]>([
    ['its method throws', () => shop.transactional(() => (mail(), fail()))],
    ['its method without a transaction throws', () => shop.plain(() => (mail(), fail()))],
    [
      'its caller catches the error',
      () => shop.transactional(() => shop.plain(() => (mail(), fail())).catch(ignore)),
    ],
    ['the transaction around it fails', () => shop.transactional(() => shop.transactional(mail).then(fail))],
    ['it comes after the failure', () => shop.plain(() => (void turn().then(mail), fail()))],
  ])('is dropped if %s', async (_, call) => {
    await Promise.resolve(call()).catch(ignore);
    await turn();
    expect(steps).toEqual([]);
  });

  it('runs if a call without a transaction fails after the commit', async () => {
    await shop.plain(() => shop.transactional(mail).then(fail)).catch(ignore);
    expect(steps).toEqual(['mail']);
  });

  it('runs at once in outsideLocks()', async () => {
    await shop.plain(() => (outsideLocks(mail), void steps.push('last step')));
    expect(steps).toEqual(['mail', 'last step']);
  });
});
