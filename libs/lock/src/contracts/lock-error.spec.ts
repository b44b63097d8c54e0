import {
  LockBusyError,
  LockConfigurationError,
  LockError,
  LockKeyError,
  LockUnavailableError,
} from './lock-error.js';

class ShopIsBusy extends LockBusyError {}

describe('instanceof', () => {
  const details = { key: 'stock:1', waited: 0 };

  it('knows the errors of another copy of the package', async () => {
    await jest.isolateModulesAsync(async () => {
      const copy = await import('./lock-error.js');
      const busy = new copy.LockBusyError(details);
      expect(Object.getPrototypeOf(busy)).not.toBe(LockBusyError.prototype);
      expect(busy).toBeInstanceOf(LockBusyError);
      expect(busy).toBeInstanceOf(LockError);
      expect(busy).not.toBeInstanceOf(LockUnavailableError);
      expect(busy).not.toBeInstanceOf(ShopIsBusy);
      expect(new copy.LockKeyError('no key')).toBeInstanceOf(LockKeyError);
    });
  });

  it('tells subclasses of an application from their parents', () => {
    expect(new ShopIsBusy(details)).toBeInstanceOf(ShopIsBusy);
    expect(new ShopIsBusy(details)).toBeInstanceOf(LockBusyError);
    expect(new LockBusyError(details)).not.toBeInstanceOf(ShopIsBusy);
  });

  it.each([
    [undefined],
    [null],
    [{ code: 'LOCK_BUSY' }],
    [new Error('LOCK_BUSY')],
    [Object.assign(new Error(), { code: 'LOCK_BUSY' })],
  ])('is false for %p', (other) => {
    expect(other instanceof LockError).toBe(false);
    expect(other instanceof LockConfigurationError).toBe(false);
  });
});
