import { LockService, LockUnavailableError } from 'nestjs-distributed-lock';

function serviceWith(forceRelease: () => Promise<boolean>): LockService {
  const strategy = { traits: {}, forceRelease };
  return new LockService({ strategies: { nameFor: () => 'default', get: () => strategy } } as never);
}

describe('a LockService that a test has built from strategies alone', () => {
  it('releases a lock by force', async () => {
    await expect(serviceWith(() => Promise.resolve(true)).forceRelease('stock:1')).resolves.toBe(true);
  });

  it("passes the strategy's error on", async () => {
    const error = new LockUnavailableError('the store is down.');
    await expect(serviceWith(() => Promise.reject(error)).forceRelease('stock:1')).rejects.toBe(error);
  });
});
